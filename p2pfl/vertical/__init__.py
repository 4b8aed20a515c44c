"""Vertical learning: members hold different columns about the same people. docs/design/vertical.md is the guide.

The member that has the target is the *label holder*, and all others are its *partners*. Each runs a *script*: a
generator without I/O (`p2pfl.gossip.vertical.script`). Begin with `protocol.py`, which has a member's whole script.
In a pair of functions, `lead` is the label holder's side and `follow` a partner's.

Tables are arrays `x` of float64 [columns, rows], NaN where missing, in which a category holds the positions of levels.
"""
