"""The tensors of a script's model, through wrappers, EMAs and shards. Read `weights.py` first."""
