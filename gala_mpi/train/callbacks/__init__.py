"""The callback interface, the state that it sees, and the built-in callbacks."""
