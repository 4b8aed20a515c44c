"""A member's own models of a table, and their comparison with the global one. Nothing here sends anything.

The *local-only* model blends a linear model and boosted trees, both fitted to the member's rows. The *corrected* model
is the global one, recalibrated and shifted by these rows. The *personalized* model blends these two. None has a DP
guarantee for the member's own rows; for the others' rows they are post-processing.

On arrays, without torch: begin with `fitting.py`; `blend.py` is its result, and `comparing.py` measures it.
On a run: `making.py` reads the rows (`own_rows.py`) and stores the models (`files.py`); `table_models.py` uses them.
"""
