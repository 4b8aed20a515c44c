"""Detectors of mistakes that would end `done` with a wrong model. `p2pfl.script.mistake_watch` feeds them.

What only the peer can see is in `p2pfl.node.jobs.training.script.checks`.
"""
