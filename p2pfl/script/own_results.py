"""Remembers how the results of `p2pfl.union` and `p2pfl.fit` differ from the job's lists, or from the script's own."""

from weakref import WeakValueDictionary

own_results: set[frozenset[object]] = set()
"""Each list that a baseline or a survey has got with its own values, and not the job's."""
union_results: set[frozenset[object]] = set()
"""Each list that `union` has returned."""
relabeled: WeakValueDictionary[int, object] = WeakValueDictionary()
"""By `id`, the datasets that `relabel` has got or returned."""
absent_labels: dict[str, set[object]] = {}
"""By list, the job's labels that this member's rows lack."""


def has_own_lists() -> bool:
    """Return whether this script has got any, so that its shapes may differ from the job's."""
    return bool(own_results)
