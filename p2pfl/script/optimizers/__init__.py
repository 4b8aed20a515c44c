"""What is stored, shared or moved with an average, of optimizers and schedulers. Read `state.py` first."""
