"""Vertical learning as a consortium's job: its files, its process, and joint inference afterwards.

This is the only part of `vertical` that imports the peer. Begin with `kind.py`, and for inference with `scorer.py`.
"""
