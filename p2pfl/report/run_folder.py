"""Reads the folder of a run: the charter, the peers' traces and their models. Begin with `open_run`.

A *charter* is the signed agreement on a training, and a *trace* is a peer's log of events. The folder is that of a
whole federation, as `p2pfl demo` writes it, or that of one member (its `Home`). A member may have trained under several
versions of its charter. Each version has a run folder of its own, and starts with the model of the version before.

It never changes the folder. A peer may have ended in any way: one that was killed leaves a trace without an end, a
short history and no model.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.core.settings import parse_toml
from p2pfl.core.text import quoted
from p2pfl.core.trace import Entry, Evaluated, PeerFinished, PeerStarted, RoundEnded
from p2pfl.learning.loading.task_loader import copy_of
from p2pfl.learning.starting_point import start_from
from p2pfl.learning.task import Task, make_model
from p2pfl.learning.tasks.script import Script
from p2pfl.learning.vector import Vector, flatten, load_model
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.federation import Federation, open_federation
from p2pfl.node.disk.home import CONFIG_FILE, Home, open_home
from p2pfl.node.disk.run_files import (
    AVERAGE_FILE,
    FETCHED,
    HISTORY_BYTES,
    HISTORY_FILE,
    MODEL_FILE,
    PEERS_FOLDER,
    START_FILE,
)
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.simulated_run import is_simulated_run
from p2pfl.node.disk.start_file import start_in
from p2pfl.node.disk.store import is_held, read_text
from p2pfl.node.disk.tracefile import TRACE_FILE, first_round, read_trace
from p2pfl.node.disk.versions import home_of_run, runs_before

SETTINGS_FILE = "settings.toml"
RUNS_FOLDER = "runs"
CANDIDATES_SHOWN = 5
"""The most runs that an error names in the place of a wrong folder."""


@dataclass(frozen=True)
class Outcome:
    """How a peer ended.

    Attributes:
        kind: `done`, `stopped` or `failed`; `running`; `killed` if its trace has no end, and it does not run;
            `missing` if there is no trace.
        rounds: number of completed rounds.
        agreed: whether its model is known to be within the charter's tolerance of the others.
        reason: why it failed; else a warning about its model, if there is one.
    """

    kind: str
    rounds: int
    agreed: bool = False
    reason: str = ""


@dataclass(frozen=True)
class PeerRun:
    """The files of one peer.

    Attributes:
        home: its folder and settings.
        entries: its trace, from the beginning of the latest run in this folder.
        model: the model after its last round, float32 [parameters]; None if it saved none.
        history: copies of the model after 0, k, 2k ... rounds with k `home.config.history_every`, float32
            [copies, parameters].
        outcome: how the peer ended.
    """

    home: Home
    entries: tuple[Entry, ...]
    model: Vector | None
    history: NDArray[np.float32]
    outcome: Outcome

    @property
    def name(self) -> str:
        """The member's name."""
        return self.home.config.name

    @property
    def started(self) -> PeerStarted | None:
        """The first entry of its trace, if there is one."""
        return next((entry.event for entry in self.entries if isinstance(entry.event, PeerStarted)), None)

    @property
    def first_round(self) -> int:
        """The first round in its trace; above 0 if the trace reached its size limit and dropped earlier ones."""
        return first_round(entry.event for entry in self.entries)

    def rounds_ended(self) -> list[tuple[float, RoundEnded]]:
        """Return the records of its rounds, each with its time in seconds since 1970."""
        return [(entry.at, entry.event) for entry in self.entries if isinstance(entry.event, RoundEnded)]

    def evaluations(self) -> dict[int, dict[str, float]]:
        """Return its metrics by the number of rounds completed before."""
        return {e.event.rounds: e.event.metrics for e in self.entries if isinstance(e.event, Evaluated)}

    def traffic(self) -> tuple[int, int]:
        """Return the bytes it received and sent."""
        # An entry has the totals since its process started, so the last entries of all processes add up.
        starts = [number for number, entry in enumerate(self.entries) if isinstance(entry.event, PeerStarted)]
        before_restarts = [self.entries[restart - 1] for restart in starts[1:]]
        last_entries = [*before_restarts, *self.entries[-1:]]
        return sum(entry.bytes_in for entry in last_entries), sum(entry.bytes_out for entry in last_entries)


@dataclass(frozen=True)
class Run:
    """A run of a whole federation on this machine, or of one member.

    Attributes:
        path: the folder for its results.
        federation: the charter with its task and initial model.
        settings: of `p2pfl demo`; empty for a member's own run.
        peers: those whose folders are here, in the order of their numbers or names.
        rounds_before: the rounds of training under the earlier versions of the charter.
        first_model: the initial model of the first of them; None if there is none here.
    """

    path: Path
    federation: Federation
    settings: Mapping[str, Any]
    peers: tuple[PeerRun, ...]
    rounds_before: int = 0
    first_model: Path | None = None

    @property
    def all_rounds(self) -> int:
        """For how many rounds the model is trained, under this charter and those before it."""
        return self.rounds_before + self.charter.rounds

    @property
    def charter(self) -> Charter:
        """The run's charter."""
        return self.federation.charter


def open_run(path: Path) -> Run:
    """Read a run's folder, one member's, or the run folder in it of any version of its charter.

    Raises:
        InvalidConfig: `path` is none of these, or a file in it cannot be used.
    """
    if (path / PEERS_FOLDER).is_dir() and (path / CHARTER_FILE).is_file():
        return _federations_run(path)
    if (path / CONFIG_FILE).is_file():
        return _members_run(open_home(path))
    is_in_members_folder = (path.resolve().parent / CONFIG_FILE).is_file()
    if is_in_members_folder and owner_of(path):  # A peer has run in it.
        return _members_run(_home_for(path))
    raise InvalidConfig(_no_run(path))


def _federations_run(path: Path) -> Run:
    """Return the run of a whole federation, as of a demo."""
    folders = sorted((file.parent for file in (path / PEERS_FOLDER).glob(f"*/{CONFIG_FILE}")), key=_natural)
    if not folders:
        raise InvalidConfig(f"{path / PEERS_FOLDER}: contains no member's folder with a {CONFIG_FILE}")
    federation = open_federation(path / CHARTER_FILE)
    peers = tuple(_read_peer(open_home(folder), federation) for folder in folders)
    return Run(path, federation, _read_settings(path / SETTINGS_FILE), peers)


def _home_for(run_folder: Path) -> Home:
    """Return a member's settings, with the version of the charter under which it wrote this run folder."""
    absolute = run_folder.resolve()
    member = open_home(absolute.parent)
    home = member if member.run_path == absolute else home_of_run(member, absolute)
    if home is None:
        raise InvalidConfig(f"{run_folder}: the charter of this run is not found; copy its folder into {member.path}")
    return home


def _members_run(home: Home) -> Run:
    """Return one member's run, with what was trained under the earlier versions of its charter."""
    federation = open_federation(home.charter_path)
    earlier_runs = list(runs_before(home, federation.charter))
    rounds_before = sum(_rounds_trained(folder, earlier_home) for folder, earlier_home in earlier_runs)
    if not rounds_before:  # A member that joined later has no earlier runs, but it got their model to start from.
        rounds_before = _rounds_in(home.run_path / START_FILE)
    first_model = _first_model([earlier_home for _, earlier_home in earlier_runs])
    return Run(home.run_path, federation, {}, (_read_peer(home, federation),), rounds_before, first_model)


def _rounds_trained(folder: Path, home: Home | None) -> int:
    """Return for how many rounds an earlier run has trained. `home` has that run's charter; None if that is gone."""
    rounds = max(_rounds_in(folder / MODEL_FILE), _rounds_in(folder / AVERAGE_FILE))
    if home is None:
        return rounds
    # After the charter's rounds of training, peers may have made further rounds in which they only averaged.
    return min(rounds, load_charter(home.charter_path).rounds)


def _rounds_in(model_file: Path) -> int:
    """Return after how many rounds a model's file was written, as its metadata says; 0 if there is no such file."""
    return max(0, start_in(model_file).rounds)


def _first_model(homes: list[Home | None]) -> Path | None:
    """Return the initial model of the oldest of these runs whose charter is still here."""
    for home in homes:
        if home is not None:
            return home.charter_path.parent / load_charter(home.charter_path).model.file
    return None


def _no_run(path: Path) -> str:
    """Return the error for a path that is no run, with the runs nearby."""
    if is_simulated_run(path):
        return f"{path}: is a simulated run, which saves no models; p2pfl report shows it"
    if any(is_simulated_run(each) for each in path.glob("*")) and not _runs_in(path):
        todo = f"show them with p2pfl compare {quoted(path)}, or one of them with p2pfl report"
        return f"{path}: contains simulated runs; {todo}"
    what = f"a run contains {CHARTER_FILE} and {PEERS_FOLDER}/, and a member's folder {CONFIG_FILE}"
    places = (path, path / RUNS_FOLDER, path.parent, Path(RUNS_FOLDER))
    nearby = list(dict.fromkeys(str(run) for place in places for run in _runs_in(place)))
    # The names of runs begin with their time, so the last ones are the latest.
    names = ", ".join(nearby[-CANDIDATES_SHOWN:])
    state = "is not a run" if path.exists() else "no such folder"
    advice = f"found {names}" if nearby else "p2pfl demo creates one"
    return f"{path}: {state}; {what}; {advice}"


def _runs_in(place: Path) -> list[Path]:
    return sorted(file.parent for file in place.glob(f"*/{CHARTER_FILE}") if (file.parent / PEERS_FOLDER).is_dir())


def _natural(path: Path) -> tuple[str, int, str]:
    """Return a key that sorts peer-2 before peer-10."""
    stem = path.name.rstrip("0123456789")
    number = path.name[len(stem) :]
    return stem, int(number or 0), path.name


def _read_settings(path: Path) -> Mapping[str, Any]:
    return parse_toml(read_text(path, "the run's settings"), str(path)) if path.exists() else {}


def _read_peer(home: Home, federation: Federation) -> PeerRun:
    entries = _read_entries(home.run_path / TRACE_FILE, federation.charter)
    outcome = outcome_of(entries)
    if outcome.kind == "killed" and is_held(home.run_path):  # A running peer holds a lock on its folder.
        outcome = Outcome("running", outcome.rounds)
    model_path = home.run_path / MODEL_FILE
    # A peer that failed or was killed saves no model; a file there is from an earlier run.
    left_model = outcome.kind in ("done", "stopped") and model_path.exists()
    model = _read_model(model_path, task_of(federation, home)) if left_model else None
    size = federation.charter.model.parameters if model is None else len(model)
    return PeerRun(
        home,
        entries,
        model,
        read_history(home.run_path / HISTORY_FILE, size),
        outcome,
    )


def _read_entries(path: Path, charter: Charter) -> tuple[Entry, ...]:
    """Read a trace from the beginning of the latest run. Restarts within a run belong to it."""
    if not path.exists():
        return ()
    try:
        entries = read_trace(path)
    except (Malformed, UnicodeDecodeError) as error:
        raise InvalidConfig(f"{path}: {error}; remove that line") from error
    # A peer that resumes after a restart also writes `PeerStarted`, but with the round at which it resumed.
    starts = [
        number
        for number, entry in enumerate(entries)
        if isinstance(entry.event, PeerStarted) and not entry.event.resumed_at
    ]
    entries = entries[starts[-1] :] if starts else entries
    for entry in entries:
        if isinstance(entry.event, PeerStarted) and entry.event.charter != charter.hash().hex():
            raise InvalidConfig(
                f"{path}: belongs to charter {entry.event.charter[:12]}…, but the charter here is "
                f"{charter.hash().hex()[:12]}…; choose the folder of another run"
            )
    return tuple(entries)


def outcome_of(entries: tuple[Entry, ...]) -> Outcome:
    """Return how a peer ended, according to its trace."""
    if not entries:
        return Outcome("missing", 0)
    rounds = max((entry.event.round + 1 for entry in entries if isinstance(entry.event, RoundEnded)), default=0)
    starts_and_ends = [entry.event for entry in entries if isinstance(entry.event, PeerStarted | PeerFinished)]
    end = starts_and_ends[-1] if starts_and_ends else None
    if not isinstance(end, PeerFinished):  # No end follows its last start.
        return Outcome("killed", rounds)
    if end.reason == FETCHED:  # It downloaded the final model, which has more rounds than its own trace.
        rounds = end.round
    return Outcome(end.outcome, rounds, end.agreed, end.reason)


def task_of(federation: Federation, home: Home) -> Task:
    """Return the task that builds one member's model. Tensors that are never averaged may differ in shape by member.

    Raises:
        InvalidConfig: the task fails.
    """
    task = federation.of_member(home.data).task.task
    path = home.run_path / MODEL_FILE
    if isinstance(task, Script) and path.exists():
        # The member trained in a script of its own, whose code p2pfl does not have. The saved model gives the shapes.
        task = copy_of(task)
        start_from(task, path)
    return task


def _read_model(path: Path, task: Task) -> Vector:
    model = make_model(task)
    load_model(path, model)
    return flatten(model)


def read_history(path: Path, parameters: int) -> NDArray[np.float32]:
    """Read copies of a model, little-endian float32 [copies, parameters], without an incomplete one at the end.

    It reads at most `HISTORY_BYTES`, and one copy more. The file is not mapped into memory: a new run in this folder
    truncates it, which would kill a process that has mapped it.
    """
    if not path.exists():
        return np.empty((0, parameters), np.float32)
    max_copies = 1 + HISTORY_BYTES // (4 * parameters)
    values = np.fromfile(path, np.dtype("<f4"), count=max_copies * parameters)
    whole_copies = len(values) // parameters
    return values[: whole_copies * parameters].reshape(whole_copies, parameters)
