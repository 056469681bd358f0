"""Our learners, peers and simple controllers on the two tutorials and on plants that others wrote."""
