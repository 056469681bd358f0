"""Environments: making them, their spaces, and stepping many of them."""
