"""Callbacks that make a library's trainer a member. One call of its `train` or `fit` spans all rounds.

Read `rounds.py` first. Only `hugging_face.py` and `lightning.py` import a library.
"""
