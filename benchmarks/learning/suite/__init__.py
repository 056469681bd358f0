"""Cheap control tasks on which default settings are compared. `__main__` has the command."""
