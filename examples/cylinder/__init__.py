"""Tells mypy this `controllers` from that of the vessel."""
