"""Vertical learning: members hold different columns about the same people. docs/design/vertical.md is the guide.

The member that has the target is the *label holder*, and all others are its *partners*. Each runs a *script*: a
generator without I/O (`p2pfl.mpc.runtime.script`). Begin with `protocol.py`, which has a member's whole script.
In a pair of functions, `lead` is the label holder's side and `follow` a partner's.

A job goes through `rows/`, `alignment/`, then `linear/` or `joint_trees/`, and `evaluation/`; `inference/` uses its
model. `crypto/` and `shares/` have the cryptography, and `job/` connects this add-on to the peer.

Tables are arrays `x` of float64 [columns, rows], NaN where missing, in which a category holds the positions of levels.
"""
