"""Exact masked sums in sequence, for studies."""
