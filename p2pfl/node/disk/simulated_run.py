"""Recognizes the folder of a simulated run, for commands that work without the simulator, which writes it."""

from pathlib import Path

SUMMARY_FILE = "summary.json"
ROUNDS_FILE = "rounds.parquet"


def is_simulated_run(path: Path) -> bool:
    """Return whether a folder contains a simulated run that has ended."""
    return (path / SUMMARY_FILE).is_file() and (path / ROUNDS_FILE).is_file()
