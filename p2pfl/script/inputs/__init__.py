"""`p2pfl.fit`: scikit-learn's preprocessing, fitted on all members' rows by the job's list of inputs and one sum.

`steps.py` takes a transformer apart. In a trial, `drafting.py` makes its entry in the list. At each member, `checks.py`
compares the rows with that entry, and `tally.py` computes the values for the sum. `pooled.py` turns the totals into
statistics, and `fitted.py` puts these into the transformer. `fitting.py` calls them in turn.
"""
