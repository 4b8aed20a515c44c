"""Loads tasks and other classes from users' files, with errors of one line. Read `task_loader.py` first."""
