"""A study as a consortium's job: drafting, approval checks, files, and use of the fitted model. Begin with `kind.py`.

This is the only part of `studies` that imports the peer. It also has the data valuation of a training job
(`contribution*.py`), which aggregates its statistics with the protocol of studies.
"""
