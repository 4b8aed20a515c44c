"""Bounds on how far averages may move a peer's model: in one round, and in all."""
