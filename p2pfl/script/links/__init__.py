"""Every way in which a script reaches its peer, or does without one. Read `opening.py` first."""
