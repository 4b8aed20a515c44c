"""Supervised binning, weight of evidence and information value, for credit scorecards. Begin with `binning.py`."""
