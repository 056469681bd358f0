"""When a rank mixes, saves, sends heartbeats and stops."""
