"""What off-policy algorithms share."""
