"""What a rank shares: its counters with all ranks, its cores with its node, and its state with its own threads."""
