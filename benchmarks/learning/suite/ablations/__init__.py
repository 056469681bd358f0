"""A module for each algorithm, named after it, whose ABLATIONS switch its heuristics off singly or in groups."""
