"""Measures how tables are read: the time beside pyarrow's, and the memory of `p2pfl data check`.

    python benchmarks/tables.py [--rows 1000000] [--columns 2000] [--only time|memory|units]

A table has 20 columns: amounts with empty cells, counts, categories, a date and the target. It is saved plainly, with
quotes and timestamps, and as a German spreadsheet saves it. Times are processor seconds, the least of three. The check
gets ten times the rows, under a cap on its memory; and a table with 2,000 columns. A run of full size also counts
false warnings about units; see `unit_warnings.py`.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv as arrow_csv
from harness.calibration import report
from unit_warnings import unit_warning_rates

from p2pfl.tables.draft import draft_table
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.table import read_table, target_column
from p2pfl.tables.translate import encode_rows

MAX_RATIO = 3.0
MAX_FALSE_WARNINGS = 0.1
CAP_BYTES = 1 << 30
FULL_ROWS, DRAFT_ROWS = 1_000_000, 20_000
WIDE_ROWS, WIDE_COLUMNS = 3_000, 2_000
BLOCK_ROWS = 50_000
"""Rows that are made at once. Linux counts this process's memory for the commands that it starts."""
FORMS = ("plain", "quoted", "German")
P2PFL = (sys.executable, "-m", "p2pfl.cli")


@dataclass(frozen=True)
class Run:
    """What a command has printed, its processor seconds, and its most resident memory in GiB."""

    output: str
    processor: float
    gibibytes: float


def write_table(path: Path, rows: int, form: str, copies: int = 1) -> None:
    """Write a table in one of the `FORMS`, with so many copies of each block of rows."""
    random = np.random.default_rng(0)
    options = arrow_csv.WriteOptions(quoting_style="needed" if form == "quoted" else "none")
    with path.open("wb") as file:
        for first in range(0, rows, BLOCK_ROWS):
            sink = pa.BufferOutputStream()
            arrow_csv.write_csv(_block(min(BLOCK_ROWS, rows - first), form, random), sink, options)
            text = sink.getvalue().to_pybytes()
            if form == "German":
                text = text.translate(bytes.maketrans(b",.", b";,")).replace(b"\n", b"\r\n").decode().encode("cp1252")
            header, line_end, body = text.partition(b"\n")
            if not first:
                file.write(header + line_end)
            file.writelines([body] * copies)


def _block(rows: int, form: str, random: np.random.Generator) -> pa.Table:
    jobs = pa.array(["office", "craft", "retired", "Bäcker" if form == "German" else "baker"])
    columns = {}
    for number in range(8):
        amounts = random.integers(0, 5_000_000, rows) / 100
        columns[f"amount{number}"] = pa.array(amounts, mask=random.random(rows) < 0.02)
    for number in range(5):
        columns[f"count{number}"] = random.integers(0, 90, rows)
        columns[f"kind{number}"] = jobs.take(random.integers(0, 4, rows))
    times = pa.array(random.integers(1_300_000_000, 1_700_000_000, rows)).cast(pa.timestamp("s"))
    columns["opened"] = times if form == "quoted" else times.cast(pa.date32())
    columns["default"] = pa.array(["no", "yes"]).take(random.integers(0, 2, rows))
    return pa.table(columns)


def measure_times(folder: Path, rows: int, form: str) -> dict[str, float]:
    """Return the seconds that pyarrow takes for a table, and those of each way in which p2pfl reads it."""
    path = folder / "timed.csv"
    write_table(path, min(rows, DRAFT_ROWS), form)
    options = ReadOptions(encoding="cp1252") if form == "German" else NO_OPTIONS
    terms = draft_table(path, "default", options).terms
    columns = {**terms.columns, "default": target_column(terms.target)}
    write_table(path, rows, form)
    kept = ReadOptions(kept={str(path): guess_answers(path, options)})
    encoding, delimiter, decimal = ("cp1252", ";", ",") if form == "German" else ("utf8", ",", ".")

    def with_pyarrow() -> pa.Table:
        return arrow_csv.read_csv(
            path,
            arrow_csv.ReadOptions(use_threads=False, encoding=encoding),
            arrow_csv.ParseOptions(delimiter=delimiter),
            arrow_csv.ConvertOptions(decimal_point=decimal),
        )

    ways: dict[str, Callable[[], object]] = {
        "pyarrow": with_pyarrow,
        "guess and check": lambda: encode_rows(path, terms, options, with_inputs=False),
        "training": lambda: encode_rows(path, terms, kept),
        "exact study": lambda: read_table(path, columns, options),
    }
    amounts = read_table(path, {"amount0": columns["amount0"]}, options)["amount0"].values
    is_right = np.array_equal(amounts, with_pyarrow()["amount0"].to_numpy(), equal_nan=True)
    if not is_right or len(columns) != 20 or len(encode_rows(path, terms, kept, with_inputs=False).targets) != rows:
        raise SystemExit(f"the {form} table was not read as it was written")
    rounds = [{name: _seconds(way) for name, way in ways.items()} for _ in range(3)]
    return {name: min(each[name] for each in rounds) for name in ways}


def _seconds(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began


def run(folder: Path, *arguments: str, is_capped: bool = False) -> Run:
    """Run a command of p2pfl in a folder. The cap is on all its writable memory, whether that is resident or not."""

    def cap() -> None:
        if is_capped:
            resource.setrlimit(resource.RLIMIT_DATA, (CAP_BYTES, CAP_BYTES))

    log = folder / "output.txt"
    with log.open("wb") as output:
        process = subprocess.Popen([*P2PFL, *arguments], cwd=folder, stdout=output, stderr=output, preexec_fn=cap)  # noqa: PLW1509 - `cap` takes no lock
    _, _, used = os.wait4(process.pid, 0)
    unit = 1 << 30 if sys.platform == "darwin" else 1 << 20  # bytes on macOS, kibibytes on Linux
    return Run(log.read_text(), used.ru_utime + used.ru_stime, used.ru_maxrss / unit)


def measure_check(folder: Path, table: str, drafted_from: str, rows: int) -> Run:
    """Draft a charter, and check a table against it under the cap."""
    name = Path(table).stem
    run(folder, "charter", "new", name, "--task", "tabular", "--data", drafted_from, "--target", "default")
    check = run(folder, "data", "check", f"{name}/charter.toml", table, is_capped=True)
    if f": {rows} rows" not in check.output:
        raise SystemExit(f"the check of {table} did not pass through all rows: {check.output[-500:]}")
    return check


def measure_memory(folder: Path, rows: int, columns: int) -> dict[str, Run]:
    """Check a table with ten times the rows, and a wide one. Also describe the first, which needs all its rows."""
    random = np.random.default_rng(0)
    write_table(folder / "draft.csv", min(rows, DRAFT_ROWS), "plain")
    write_table(folder / "long.csv", rows, "plain", copies=10)
    wide = {f"x{number}": random.normal(0, 1, WIDE_ROWS).round(3) for number in range(columns)}
    arrow_csv.write_csv(pa.table({**wide, "default": random.integers(0, 2, WIDE_ROWS)}), folder / "wide.csv")
    return {
        "long check": measure_check(folder, "long.csv", "draft.csv", 10 * rows),
        "wide check": measure_check(folder, "wide.csv", "wide.csv", WIDE_ROWS),
        "long describe": run(folder, "data", "describe", "long.csv", is_capped=True),
    }


def main() -> None:
    """Measure, print a line for each table, and a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=FULL_ROWS, help="rows of the timed tables")
    parser.add_argument("--columns", type=int, default=WIDE_COLUMNS, help="columns of the wide table")
    parser.add_argument("--only", choices=["time", "memory", "units"], help="measure only this")
    arguments = parser.parse_args()
    figures: dict[str, object] = {}
    limits: dict[str, tuple[float, float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        if arguments.only in {None, "memory"}:  # first, while this process is small
            runs = measure_memory(Path(folder), arguments.rows, arguments.columns)
            for name, each in runs.items():
                print(f"{name:<16}{each.processor:6.1f} s {each.gibibytes:6.2f} GiB")
                figures[name] = {"processor": round(each.processor, 2), "gibibytes": round(each.gibibytes, 2)}
            last_line = runs["long describe"].output.strip().rpartition("\n")[2]
            print(f"describe ends with: {last_line}")
            is_clear = last_line.startswith("next:") or "does not fit into memory" in last_line
            limits["GiB of the long check"] = (runs["long check"].gibibytes, 1.0)
            limits["unexplained failures"] = (int(not is_clear), 0)
        for form in FORMS if arguments.only in {None, "time"} else ():
            seconds = measure_times(Path(folder), arguments.rows, form)
            ratios = {name: each / seconds["pyarrow"] for name, each in seconds.items()}
            print(f"{form:<8}", "; ".join(f"{name} {seconds[name]:.2f} s ({ratios[name]:.1f}x)" for name in seconds))
            figures[form] = {name: round(each, 2) for name, each in seconds.items()}
            limits[f"times pyarrow, {form}"] = (max(ratios.values()), MAX_RATIO)
    is_full = arguments.only is None and arguments.rows >= FULL_ROWS
    if (is_full or arguments.only == "units") and (rates := unit_warning_rates()):
        figures |= rates
        limits["false warnings about units"] = (rates["units_false"], MAX_FALSE_WARNINGS)
    targets = {
        name: {"value": round(value, 2), "target": limit, "met": value <= limit}
        for name, (value, limit) in limits.items()
    }
    report("tables", figures, targets)


if __name__ == "__main__":
    main()
