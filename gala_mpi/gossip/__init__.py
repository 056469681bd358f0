"""The exchange of parameters between ranks. It knows nothing of reinforcement learning. Start at `gossip.Gossip`."""
