"""Reads the folder of a run: the charter, the peers' traces and their models. Begin with `open_run`.

A *charter* is the signed agreement on a training, and a *trace* is a peer's log of events. The folder is that of a
whole federation, as `p2pfl demo` writes it, or that of one member (its `Home`). A member may have trained under several
versions of its charter. Each version has a run folder of its own, and starts with the model of the version before.

`peer_run.py` reads the files of each peer. Neither changes the folder.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import parse_toml
from p2pfl.core.text import quoted
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.federation import Federation, open_federation
from p2pfl.node.disk.home import CONFIG_FILE, Home, open_home
from p2pfl.node.disk.run_files import (
    AVERAGE_FILE,
    MODEL_FILE,
    PEERS_FOLDER,
    START_FILE,
)
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.simulated_run import is_simulated_run
from p2pfl.node.disk.start_file import start_in
from p2pfl.node.disk.store import read_text
from p2pfl.node.disk.versions import home_of_run, runs_before
from p2pfl.report.peer_run import PeerRun, read_peer

SETTINGS_FILE = "settings.toml"
RUNS_FOLDER = "runs"
CANDIDATES_SHOWN = 5
"""The most runs that an error names in the place of a wrong folder."""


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
    peers = tuple(read_peer(open_home(folder), federation) for folder in folders)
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
    return Run(home.run_path, federation, {}, (read_peer(home, federation),), rounds_before, first_model)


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
