"""Loads tasks and other classes from users' files, and turns their errors into one line."""
