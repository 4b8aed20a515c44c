"""Detectors of mistakes that would give a wrong model. `p2pfl.script.mistake_watch` owns and feeds them.

Two checks run before a script has joined, and so have no watch: `check_zeros` of a secure sum, and `check_last_join`.
What needs the insides of a trainer or of a pytree is checked in `callbacks/` and `arrays/`.
What only the peer can see is in `p2pfl.node.jobs.training.script.checks`.
"""
