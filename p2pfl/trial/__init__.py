"""`p2pfl run SCRIPT`: a user's script among real peers on this machine, beside local-only and centralized baselines.

Read `run.py` first. The script's side is `p2pfl.script.trial`.
"""
