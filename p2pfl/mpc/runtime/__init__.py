"""Runs one party's side of an MPC protocol, over links that may break and between members that may crash.

That side is a *script*: a generator that yields reads, writes and computations. Begin with `script.py`.
`machine.py` runs a script, and `shares_script.py` makes one from a circuit on secret shares.
"""
