"""The secrets behind a masked sum: how members share them, mask their vectors, and take the masks off the sum."""
