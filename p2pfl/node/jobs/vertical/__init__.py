"""Vertical learning as a kind of job: its files, its process, and joint scoring afterwards."""
