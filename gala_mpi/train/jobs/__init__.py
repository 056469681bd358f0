"""The job templates: `command` writes them, `retry` is their retry policy, and `decide` is how they call it."""
