"""Statistics and models over the rows of all members, computed from masked sums."""
