"""`p2pfl doctor`: checks this member's setup, and its connections to the others. Read `examine.py` first.

Each check returns *findings*, the lines of the report. A *visit* dials another member, queries it, and asks to be
dialed back. A *standing* peer is one that takes jobs with `p2pfl serve`.
"""
