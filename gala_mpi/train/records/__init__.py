"""What a run writes and shows: metrics, events, resource use and progress."""
