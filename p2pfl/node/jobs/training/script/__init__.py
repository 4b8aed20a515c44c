"""The peer's side of a user's script, which runs in another process (`p2pfl.script`). Read `task.py` first."""
