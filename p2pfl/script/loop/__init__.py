"""Where the user's loop stands, and when a round ends. Read `steps.py` first."""
