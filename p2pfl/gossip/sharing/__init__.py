"""A training's shared statistics and metrics: exact sums on the training's own links.

    statistics.py   the one sum before training
    machine.py      the evaluations between rounds, early stopping, and the return to the best average
    history.py      the completed evaluations
    named_sum.py    one sum of named arrays, which both machines embed

docs/design/shared-values.md specifies them. A sum calls the script and the disk only inside `Compute` effects, through
functions that the node passes in.
"""
