"""The stages of a round, from enrollment to the sum. They do not know each other. Read `enroll.py` first.

Their methods are called after each input. Each does what has become possible, and otherwise returns no effects.
"""
