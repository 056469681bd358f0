"""ALE's games."""
