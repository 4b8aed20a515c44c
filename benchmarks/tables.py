"""Measures `p2pfl data check` on large tables: the time, the memory, and how both grow with the table.

    python benchmarks/tables.py [--rows 1000000] [--columns 2000]

A table has 30 columns: numbers, some with empty cells, categories, an identifier and the target. A tenth of the rows is
checked, too, so that the growth does not depend on the machine. The last table has 2,000 columns.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.csv as arrow_csv
from calibration import report

MAX_SECONDS, MAX_GIGABYTES = 10.0, 1.0
"""The targets for a million rows and 30 columns, on two cores."""
WIDE_ROWS, WIDE_COLUMNS = 3_000, 2_000
BLOCK_ROWS = 50_000
"""Rows that are made at once. Linux counts this process's memory for the commands that it starts."""
P2PFL = (sys.executable, "-m", "p2pfl.cli")


@dataclass(frozen=True)
class Run:
    """Elapsed time and processor time in seconds, and the most memory of the process in GB."""

    seconds: float
    processor: float
    gigabytes: float


def write_table(path: Path, rows: int, seed: int) -> None:
    """Write a table with 30 columns as CSV."""
    random = np.random.default_rng(seed)
    with path.open("wb") as file:
        for first in range(0, rows, BLOCK_ROWS):
            options = arrow_csv.WriteOptions(include_header=not first, quoting_style="none")
            arrow_csv.write_csv(_block(first, min(BLOCK_ROWS, rows - first), random), file, options)


def _block(first: int, rows: int, random: np.random.Generator) -> pa.Table:
    columns: dict[str, object] = {"client": np.arange(rows) + first + 10_000_000}
    for number in range(18):
        values = random.lognormal(8, 1, rows).round(2 if number % 2 else 0)
        if number % 6 == 0:
            values[random.random(rows) < 0.02] = np.nan
        columns[f"amount-{number}"] = values
    for number in range(10):
        columns[f"group-{number}"] = random.choice([f"kind {kind}" for kind in range(3 + number)], rows)
    columns["default"] = random.choice(["no", "yes"], rows, p=[0.9, 0.1])
    return pa.table({name: pa.array(cells, from_pandas=True) for name, cells in columns.items()})


def write_wide(path: Path, columns: int = WIDE_COLUMNS) -> None:
    """Write a table with many columns of numbers."""
    random = np.random.default_rng(0)
    frame = pd.DataFrame(random.normal(0, 1, (WIDE_ROWS, columns)).round(3)).add_prefix("x")
    frame.assign(y=random.integers(0, 2, WIDE_ROWS)).to_csv(path, index=False)


def run(folder: Path, *arguments: str, says: str = "") -> Run:
    """Run a command of p2pfl in a folder, and measure it.

    Raises:
        SystemExit: the command failed, or its output does not have the text `says`.
    """
    began = time.perf_counter()
    with (folder / "output.txt").open("wb") as output:
        process = subprocess.Popen([*P2PFL, *arguments], cwd=folder, stdout=output)
    _, status, used = os.wait4(process.pid, 0)
    seconds = time.perf_counter() - began
    if status:
        raise SystemExit(f"p2pfl {' '.join(arguments)} failed")
    if says.encode() not in (folder / "output.txt").read_bytes():
        raise SystemExit(f"p2pfl {' '.join(arguments)} did not say {says!r}, so it did other work than it should")
    unit = 1e9 if sys.platform == "darwin" else 1e6  # bytes on macOS, kilobytes on Linux
    return Run(seconds, used.ru_utime + used.ru_stime, used.ru_maxrss / unit)


def measure(folder: Path, table: str, target: str, rows: int, repeats: int = 3) -> Run:
    """Draft a charter from a table, and return the quickest check of the table."""
    name = Path(table).stem
    run(folder, "charter", "new", name, "--task", "tabular", "--data", table, "--target", target)
    check = ("data", "check", f"{name}/charter.toml", table)
    return min((run(folder, *check, says=f": {rows} rows") for _ in range(repeats)), key=_seconds)


def _seconds(run: Run) -> float:
    return run.seconds


def main() -> None:
    """Measure, print a line for each table, and a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the largest table")
    parser.add_argument("--columns", type=int, default=WIDE_COLUMNS, help="columns of the widest table")
    arguments = parser.parse_args()
    rows, columns = arguments.rows, arguments.columns
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_table(folder / "large.csv", rows, 0)
        write_table(folder / "small.csv", rows // 10, 1)
        write_wide(folder / "wide.csv", columns)
        found = {
            f"{rows // 10:,} rows, 30 columns": measure(folder, "small.csv", "default", rows // 10),
            f"{rows:,} rows, 30 columns": measure(folder, "large.csv", "default", rows),
            f"{WIDE_ROWS:,} rows, {columns:,} columns": measure(folder, "wide.csv", "y", WIDE_ROWS),
        }
    for table, each in found.items():
        print(f"{table:<32}{each.seconds:6.1f} s, processor {each.processor:6.1f} s {each.gigabytes:6.2f} GB")
    small, large, _ = found.values()
    limits = {
        "seconds": (large.seconds, MAX_SECONDS * rows / 1e6),
        "gigabytes": (large.gigabytes, MAX_GIGABYTES * max(1.0, rows / 1e6)),
        "growth for ten times the rows": (large.processor / small.processor, 10.0),
    }
    targets = {
        name: {"value": round(value, 2), "target": limit, "met": value <= limit}
        for name, (value, limit) in limits.items()
    }
    figures = {table: {name: round(value, 2) for name, value in asdict(each).items()} for table, each in found.items()}
    report("tables", figures, targets)


if __name__ == "__main__":
    main()
