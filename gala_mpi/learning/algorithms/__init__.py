"""A2C and PPO, with their optimisers, returns and schedules."""
