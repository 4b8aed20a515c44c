"""Compares a script with the hints of its job: names by their digests, and the length of its first update.

Each member compares by itself, and sends nothing. A trial measures both with the same code.
"""
