"""Inputs and labels that mean the same at all members, by the job's list: the work of `fit`, `union` and `relabel`.

`listing.py` holds that list. `own_lists.py` and `ids.py` decide which of a member's values may enter it, and
`unlisted.py` what follows if it lacks some.

For `fit`, `steps.py` takes a transformer apart. In a trial, `drafting.py` makes its entry in the list. At each member,
`checks.py` compares the rows with that entry, and `tally.py` computes the values for the sum. `pooled.py` turns the
totals into statistics, and `fitted.py` puts these into the transformer. `fitting.py` calls them in turn.
"""
