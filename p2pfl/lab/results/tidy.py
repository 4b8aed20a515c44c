"""Several runs as one long table, with a column for each setting in which they differ."""

import json
from collections.abc import Collection, Sequence
from typing import Any

import pandas as pd

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results.ends import with_final
from p2pfl.lab.results.labels import class_text, compared_settings, labels_of
from p2pfl.lab.results.results import Results
from p2pfl.learning.loading.class_files import is_own


def frame_of(runs: Sequence[Results], keys: Collection[str] = ()) -> pd.DataFrame:
    """Return the curves of runs as one table, with a row for each run, seed and round.

    Args:
        runs: such as `Sweep.runs`, or what `open_runs` returns.
        keys: dotted keys that get a column even if all runs have the same value.

    Returns:
        The columns `run`, its name in figures; one for each setting in which the runs differ, such as `data.alpha`;
        `outcome`, how the seed ended: "done", "reached", "stopped" or "diverged"; and those of `Run.frame`. A seed has
        no rows after its end.

    Raises:
        InvalidConfig: there are no runs.
    """
    if not runs:
        raise InvalidConfig("no runs to make a table of; name runs, or folders of sweeps")
    parts = []
    for run, label, settings in zip(runs, labels_of(runs), key_columns(runs, keys), strict=True):
        outcomes = {seed["seed"]: seed["outcome"] for seed in with_final(run.summary)["seeds"]}
        first = pd.DataFrame({"run": label, **settings, "outcome": run.frame["seed"].map(outcomes)})
        parts.append(pd.concat([first, run.frame.rename(columns={name: f"observed_{name}" for name in first})], axis=1))
    return pd.concat(parts, ignore_index=True).infer_objects()


def key_columns(runs: Sequence[Results], keys: Collection[str] = ()) -> list[dict[str, Any]]:
    """Return each run's values of `keys` and of the settings that differ, as cells; None where it has no such key."""
    all_settings = []
    for settings in compared_settings(runs):
        all_settings.append({key: value for key, value in settings.items() if key != "seeds" and value != {}})
    columns = {}
    for key in dict.fromkeys(key for settings in all_settings for key in settings):
        values = [settings.get(key) for settings in all_settings]
        is_wanted = any(key == wanted or key.startswith(f"{wanted}.") for wanted in keys)
        if is_wanted or any(value != values[0] for value in values):
            columns[key] = [_cell(value, values) for value in values]
    return [{key: cells[place] for key, cells in columns.items()} for place in range(len(runs))]


def _cell(value: Any, all_values: Sequence[Any]) -> Any:
    if isinstance(value, list):  # pandas cannot group by lists
        return json.dumps(value)
    return class_text(value, all_values) if isinstance(value, str) and is_own(value) else value
