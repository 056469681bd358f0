"""Simulators in child processes."""
