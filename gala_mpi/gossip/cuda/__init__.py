"""The exchange in GPU memory. Experimental: it is tested only on a simulated GPU."""
