"""Tables and figures of results: general ones, which the runner prints, and those that publish.py puts on pages."""
