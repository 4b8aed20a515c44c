"""What a script shares beside its updates: statistics before the training, and metrics of the global model.

`statistics.py` has `p2pfl.secure_sum`, and `evaluation.py` handles `evaluate=`. No file imports a framework that the
script has not imported itself.
"""
