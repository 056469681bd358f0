"""What off-policy algorithms share: collection, the replay, its scales, the pace of learning and its credit."""
