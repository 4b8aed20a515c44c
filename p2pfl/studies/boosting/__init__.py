"""Gradient-boosted trees from histograms. Only `grow.py` knows that these are sums over members."""
