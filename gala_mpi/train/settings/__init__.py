"""From flags or keywords to a checked configuration."""
