"""Gradient-boosted trees from histograms. Only `grow.py` and `objective.py` know that these are sums over members."""
