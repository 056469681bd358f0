"""Which ranks take part: who is heard, who is lost, and who is whose neighbour."""
