"""Collecting rollouts, and the forward and backward passes over them."""
