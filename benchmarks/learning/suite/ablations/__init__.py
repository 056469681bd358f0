"""A module for each algorithm, named after it, whose ABLATIONS switch its heuristics off one at a time."""
