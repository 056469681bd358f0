"""Ranks that simulate instead of learning."""
