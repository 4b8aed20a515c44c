"""Remembers that `p2pfl.union` or `p2pfl.fit` has given a baseline or a survey its own values, and not the job's."""

own_results: set[frozenset[object]] = set()
"""Each such list."""


def has_own_lists() -> bool:
    """Return whether this script has got any, so that its shapes may differ from the job's."""
    return bool(own_results)
