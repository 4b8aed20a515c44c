"""Measures `p2pfl.fit` against scikit-learn's own `fit` on one member's rows, without the wait for others.

    python benchmarks/pooled_fit.py [--rows 1000000] [--columns 100] [--repeats 3] [--only standard]

A call runs as in a trial's first copy, which does all that a member does and also writes the list of inputs. Times are
processor time on one thread; methods take turns, and a ratio is the median over the turns. Memory is the table plus
the peak of what numpy and Python allocate during the call. For the growth, a tenth of the rows get ten times the
columns.
"""

import argparse
import os
import statistics
import tempfile
import time
import tracemalloc
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np
import pandas as pd
from harness.calibration import report
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MinMaxScaler, OneHotEncoder, RobustScaler, StandardScaler
from threadpoolctl import threadpool_limits

import p2pfl
from p2pfl.script.role import Role

MOST_TIME, MOST_MEMORY, MOST_GROWTH = 3, 2, 12


def array(rows: int, columns: int) -> Any:
    values = np.random.default_rng(0).standard_normal((rows, columns))
    values += np.arange(columns)
    return values


def frame(rows: int, columns: int) -> Any:
    """Return numbers with gaps, and text in every tenth column."""
    random = np.random.default_rng(0)
    words = pd.Series([f"ward {number}" for number in range(8)])
    table = {}
    for index in range(columns):
        if index % 10 == 9:
            table[f"c{index}"] = words.iloc[random.integers(8, size=rows)].reset_index(drop=True)
        else:
            table[f"c{index}"] = np.where(random.random(rows) < 0.05, np.nan, random.normal(index, 1, rows))
    return pd.DataFrame(table)


def mixed(strategy: str) -> Any:
    return make_column_transformer(
        (
            make_pipeline(SimpleImputer(strategy=strategy), StandardScaler()),
            make_column_selector(dtype_include="number"),
        ),
        (OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_exclude="number")),
    )


CASES: dict[str, tuple[Callable[[], Any], Callable[[int, int], Any]]] = {
    "standard": (StandardScaler, array),
    "min_max": (MinMaxScaler, array),
    "robust": (RobustScaler, array),
    "mixed_mean": (lambda: mixed("mean"), frame),
    "mixed_median": (lambda: mixed("median"), frame),
}


def ours(transformer: Any, table: Any) -> None:
    with tempfile.TemporaryDirectory() as trial:
        role = Role(trial, "centralized", 0, 3, None, 0, os.getpid())
        role.folder.mkdir()
        with mock.patch.dict(os.environ, role.environment()):
            p2pfl.fit(transformer, table)


def theirs(transformer: Any, table: Any) -> None:
    transformer.fit(table)


def seconds(method: Callable[[Any, Any], None], transformer: Any, table: Any) -> float:
    began = time.process_time()
    method(transformer, table)
    return time.process_time() - began


def peak_bytes(method: Callable[[Any, Any], None], transformer: Any, table: Any) -> int:
    size = table.nbytes if isinstance(table, np.ndarray) else int(table.memory_usage(deep=True).sum())
    tracemalloc.start()
    method(transformer, table)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return size + peak


def measure(name: str, rows: int, columns: int, repeats: int) -> dict[str, float]:
    made, table_of = CASES[name]
    ours(made(), table_of(1000, columns))  # for the imports
    table = table_of(rows, columns)
    turns = [(seconds(ours, made(), table), seconds(theirs, made(), table)) for _ in range(repeats)]
    memory = peak_bytes(ours, made(), table) / peak_bytes(theirs, made(), table)
    del table
    narrow, wide = table_of(rows // 10, columns), table_of(rows // 10, 10 * columns)
    growth = [seconds(ours, made(), wide) / seconds(ours, made(), narrow) for _ in range(repeats)]
    return {
        "seconds": statistics.median(own for own, _ in turns),
        "time": statistics.median(own / other for own, other in turns),
        "memory": memory,
        "growth": statistics.median(growth),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--columns", type=int, default=100)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    given = parser.parse_args()
    figures = {}
    targets = {}
    print(f"{'':<14}{'seconds':>8}{'time':>8}{'memory':>8}{'growth':>8}")
    for name in given.only:
        with threadpool_limits(1):
            figures[name] = measure(name, given.rows, given.columns, given.repeats)
        print(f"{name:<14}" + "".join(f"{value:8.2f}" for value in figures[name].values()), flush=True)
        for what, most in (("time", MOST_TIME), ("memory", MOST_MEMORY), ("growth", MOST_GROWTH)):
            value = figures[name][what]
            targets[f"{name}_{what}"] = {"value": round(value, 2), "target": most, "met": value <= most}
    report("pooled_fit", figures, targets)


if __name__ == "__main__":
    main()
