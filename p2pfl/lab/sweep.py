"""Sweeps: runs every combination of a scenario's lists of settings, in parallel.

A run is determined by its settings, and their hash is in the name of its folder. So a sweep that was interrupted
continues where it stopped, and complete runs are not repeated unless they are outdated (`results/outdated.py`).
"""

import itertools
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.lab.backends import BACKENDS
from p2pfl.lab.results.observing import Observe
from p2pfl.lab.results.reuse import is_reusable
from p2pfl.lab.results.runs import Run, open_simulated
from p2pfl.lab.results.summary import warn_of_optimizers
from p2pfl.lab.results.tidy import frame_of
from p2pfl.lab.settings.dotted import get, put
from p2pfl.lab.settings.given_graph import graph_title, is_graph_text
from p2pfl.lab.settings.ineffective import warn_of_ineffective
from p2pfl.lab.settings.named_files import located
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_files import parse_value
from p2pfl.lab.settings.simnet_limits import verify_dense
from p2pfl.report.progress_bar import Watch, watching

MAX_POINTS = 10_000
"""The largest number of runs in a sweep: a guess, more than anybody waits for."""


@dataclass(frozen=True)
class Sweep:
    """The results of a sweep.

    Attributes:
        folder: the folder that contains the runs' folders.
        runs: the complete runs, in the order of the scenario's lists.
        failures: why the other runs failed, by their settings.
        found: how many runs were complete before the sweep began.
        keys: the dotted keys of the scenario's lists.
    """

    folder: Path
    runs: tuple[Run, ...]
    failures: Mapping[str, str]
    found: int
    keys: tuple[str, ...] = ()

    @property
    def frame(self) -> pd.DataFrame:
        """The curves of all runs, with a column for each varied key; see `p2pfl.lab.frame_of`."""
        return frame_of(self.runs, self.keys)


def sweep(
    scenario: Scenario, folder: Path, *, jobs: int | None = None, device: str = "cpu", watch: Watch | None = None,
    backend: str = "processes", address: str | None = None, observe: Observe | None = None, progress: bool = False,
) -> Sweep:  # fmt: skip
    """Run every combination of a scenario's lists that has no complete run yet.

    Each run uses one thread, so that its results do not depend on the number of jobs.

    Args:
        scenario: a scenario with a sweep.
        folder: where a folder with the scenario's name is created, which gets a folder for each run.
        jobs: the number of processes; by default one for each processor. 1: this process does the work.
        device: the torch device.
        watch: is called after each run.
        backend: where runs are computed: a key of `BACKENDS`. The results are the same.
        address: the address of a Ray cluster. Its machines need p2pfl, and the files that the scenario names under the
            same paths. None: Ray is started on this machine until the sweep has ended.
        observe: see `p2pfl.simulate`. With several processes, it must be a function of a module.
        progress: show a progress bar.

    Raises:
        InvalidConfig: there is nothing to sweep, a combination is invalid, or there is no such backend.
    """
    if backend not in BACKENDS or (address is not None and backend != "ray"):
        raise InvalidConfig(f"backend {backend!r}: there are {', '.join(BACKENDS)}, and only ray has an address")
    home = folder / scenario.name
    wanted = points(scenario)
    warn_of_ineffective(wanted)
    paths = [home / point.folder for point in wanted]
    missing = {place: point for place, point in enumerate(wanted) if not is_reusable(paths[place], point, observe)}
    failures: dict[int, str] = {}
    workers = min(jobs or os.cpu_count() or 1, len(missing))
    ended = len(wanted) - len(missing)
    with watching("runs", watch, progress=progress) as show_progress:
        if show_progress is not None:
            show_progress(ended, len(wanted))
        for place, reason in BACKENDS[backend](missing, home, device, workers, address, observe):
            if reason:
                failures[place] = reason
            ended += 1
            if show_progress is not None:
                show_progress(ended, len(wanted))
    runs = tuple(open_simulated(path) for place, path in enumerate(paths) if place not in failures)
    warn_of_optimizers(runs)
    reasons = {}
    for place in sorted(failures):
        settings = wanted[place].model_dump(mode="json", exclude_unset=True)  # A table without its defaults.
        if graph := wanted[place].averaging.graph:
            settings["averaging"]["topology"] = settings["averaging"].pop("graph", graph)
        words = ", ".join(f"{key} = {_titled(get(settings, key))}" for key in scenario.sweep)
        reasons[words] = failures[place]
    return Sweep(home, runs, reasons, found=len(wanted) - len(missing), keys=tuple(scenario.sweep))


def _titled(value: Any) -> Any:
    """Return a swept value for a message, with the title of a graph in place of its text."""
    if isinstance(value, Mapping):
        return {key: _titled(each) for key, each in value.items()}
    return graph_title(value) if is_graph_text(value) else value


def varied(scenario: Scenario, lists: Sequence[str]) -> Scenario:
    """Return a scenario with further lists to sweep, which come before those that it has.

    Args:
        scenario: the scenario.
        lists: arguments of `--vary`, each `dotted.key=[value, value]`. Paths in them are relative to the working
            directory.

    Raises:
        InvalidConfig: an argument has no list, or an empty one.
    """
    added = {}
    for text in lists:
        key, _, value = text.partition("=")
        values = parse_value(value.strip())
        if not isinstance(values, list) or not values:
            raise InvalidConfig(f"--vary {text}: write key=[value, value], such as data.alpha=[0.1, 1.0]")
        added[key.strip()] = tuple(values)
    added = located({"sweep": added}, Path())["sweep"]
    kept = {key: values for key, values in scenario.sweep.items() if key not in added}
    return scenario.model_copy(update={"sweep": added | kept})


def points(scenario: Scenario) -> list[Scenario]:
    """Return the scenarios of a sweep: every combination of its lists. The last key changes fastest.

    Raises:
        InvalidConfig: there are no lists, there are too many combinations, or a value is invalid.
    """
    if not scenario.sweep:
        raise InvalidConfig(f'{scenario.name}: no sweep; write [sweep] with "data.alpha" = [0.1, 1.0], or --vary')
    count = math.prod(len(values) for values in scenario.sweep.values())
    if count > MAX_POINTS:
        raise InvalidConfig(f"{scenario.name}: a sweep of {count} runs; at most {MAX_POINTS}")
    scenarios = []
    for combination in itertools.product(*scenario.sweep.values()):
        # Only what the user has set: the engine and other defaults depend on the combination.
        settings: dict[str, Any] = {**scenario.model_dump(mode="json", exclude_unset=True), "sweep": {}}
        chosen = dict(zip(scenario.sweep, combination, strict=True))
        for key, value in chosen.items():
            settings = put(settings, key, value)
        words = ", ".join(f"{key} = {_titled(value)}" for key, value in chosen.items())
        where = f"{scenario.name} with {words}"
        scenarios.append(validate(Scenario, settings, where))
        try:
            verify_dense(scenarios[-1])
        except InvalidConfig as error:
            raise InvalidConfig(f"{where}: {error}") from error
    return scenarios
