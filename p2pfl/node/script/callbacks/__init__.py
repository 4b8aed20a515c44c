"""Callbacks that make a library's trainer a member. One call of its `train` or `fit` spans all rounds.

Read `rounds.py` first. The other files each import their library.
"""
