"""How the parts of a rank are made and checked. Start at `assemble`."""
