"""Two names of `p2pfl.lab.results.comparison` that the manual imports from here."""

from p2pfl.lab.results.comparison import compare, save_comparison

__all__ = ["compare", "save_comparison"]
