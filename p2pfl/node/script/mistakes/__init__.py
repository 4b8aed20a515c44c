"""Warns a script of mistakes that would end `done` with a wrong model. Read `watch.py` first.

What only the peer can see is in `p2pfl.node.jobs.training.script_checks`.
"""
