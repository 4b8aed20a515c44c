"""The place in a data loader, and the random generators that shuffle it. Read `batches.py` first."""
