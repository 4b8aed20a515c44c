"""Gradient-boosted trees from histograms.

`bins.py`, `splits.py` and `xgboost_file.py` work on one member's own numbers. The other files grow the
trees of the study `trees` on secret shares; start at `growth.py`. The trained model is in `core/trees/`.
"""
