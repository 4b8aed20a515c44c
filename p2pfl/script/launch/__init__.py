"""Starts a script for a job, a series or `--follow`. It runs in `p2pfl run`, and not in the script."""
