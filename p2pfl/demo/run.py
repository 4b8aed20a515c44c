"""`p2pfl demo`: a whole federation on this machine, from empty folders to one model.

It takes the same steps for all peers that organizations take one by one: init, join, sign, run a peer. The peers are
real: each is a process and uses real sockets. This module has no influence on what they compute.

`prepare_demo` writes the folders, with a charter from `terms.py`. `run_demo` starts the peers (`launcher.py`), and
shows their traces until they end (`watch.py`). The *charter* is the settings of the training, which all members sign.

With `--chaos`, peers are killed, frozen and disconnected. For that, each peer is reached through a *gate*: a local
proxy that the demo can close (`fault_actions.py`).
"""

import hashlib
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import tomlkit

from p2pfl import __version__
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.settings import merged, settings_from
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import AveragingTerms
from p2pfl.demo.chaos import Chaos
from p2pfl.demo.credit_tables import write_credits
from p2pfl.demo.fault_actions import LocalActions, gated_addresses, gates_of
from p2pfl.demo.faults import draw_faults, max_at_once, verify_chaos
from p2pfl.demo.own_tables import OwnTables, divide_table
from p2pfl.demo.own_task import partition_own_task
from p2pfl.demo.settings import DemoSettings, verify_settings, with_changes
from p2pfl.demo.terms import averaging_terms, basic_terms, privacy_terms
from p2pfl.demo.watch import View, Watch
from p2pfl.gossip.group.feasibility import averaging_faults
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.learning.credit import TABLE
from p2pfl.learning.task import load_task, read_data
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.charter.word_size import with_exact_words, word_size_note
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.new_folder import first_free, make_if_missing
from p2pfl.node.disk.run_files import PEERS_FOLDER
from p2pfl.node.disk.store import write_atomic
from p2pfl.tables.draft import with_scales
from p2pfl.tables.read_options import options_of
from p2pfl.trial.launcher import Failure, Launcher, describe
from p2pfl.trial.local_federation import LocalFederation, create_federation
from p2pfl.trial.peer_process import run_process
from p2pfl.trial.signals import interrupted_by_signals

DATA_FOLDER = "data"
"""In the run's folder: made-up tables for the task `tabular`."""
POLL_SECONDS = 0.2
"""Time between two reads of the traces, which only the view needs."""
_LOCATING_OPTIONS = {"sheet", "header", "skip"}
"""Reading options that say where a table is in the user's file. They do not apply to other files."""


class _DemoData(NamedTuple):
    """The data of all peers.

    Attributes:
        table: the description of the columns for the charter; None if the task reads no table.
        of_peers: for each peer, the section `[data]` of its settings.
        notes: for the user, on how the data was read and partitioned.
    """

    table: TableTerms | None
    of_peers: list[dict[str, Any]]
    notes: tuple[str, ...]


def prepare_demo(path: Path, settings: DemoSettings, numbered: bool = False) -> LocalFederation:
    """Create the run's folder with a signed charter and a member's folder for each peer.

    Args:
        path: the run's folder; must be new or empty.
        settings: the user's choices.
        numbered: if `path` exists, use the first free of `path`-2, `path`-3 ... instead.

    Raises:
        InvalidConfig: a setting cannot be used, or the folder is not empty.
    """
    settings = with_changes(settings)
    verify_settings(settings)
    if settings.topology != "groups":
        graph = overlay(settings.topology, settings.peers, settings.seed)
        averaging = AveragingTerms.model_validate(with_exact_words(averaging_terms(settings)))
        if faults := list(averaging_faults(settings.peers, averaging, graph)):
            raise InvalidConfig(faults[0])
    path.parent.mkdir(parents=True, exist_ok=True)
    if numbered:
        path = first_free(path)
        is_new_folder = True
    else:
        is_new_folder = make_if_missing(path)
        if not is_new_folder and any(path.iterdir()):
            raise InvalidConfig(f"{path}: is not empty; choose another folder")
    # Two demos may find the same empty folder; only one of them can create the subfolder.
    if not make_if_missing(path / PEERS_FOLDER):
        raise InvalidConfig(f"{path}: another run has just started there; choose another folder")
    try:
        return _prepare(path, settings)
    except BaseException:
        if is_new_folder:
            shutil.rmtree(path)
        raise


def _prepare(path: Path, settings: DemoSettings) -> LocalFederation:
    """Write the task, the data, the charter and the members' folders into the run's folder."""
    source = _bring_task(path, settings.task)
    changes = settings_from(settings.changes)
    data_changes = changes.pop("data", {})
    data_changes.pop("alpha", None)  # It is in the settings by now.
    terms = merged(basic_terms(settings), changes)
    notes_on_bits: list[str] = []
    terms["averaging"] = with_exact_words(terms["averaging"], notes_on_bits.append)
    if settings.task == "tabular":
        table, data, notes = _write_tables(path, settings)
        data = [merged(each, data_changes) for each in data]
    else:
        table, data, notes = _shared_data(path, source, settings, data_changes)
    if table is not None and settings.has_noise_for_rows:
        terms = with_noise(terms, settings.epsilon)
        # With noise, the charter fixes each column's scale. Its proposer, here the first peer, measures its own table.
        first_table = path / DATA_FOLDER / Path(data[0]["path"]).name
        table = TableTerms.model_validate(with_scales(table.model_dump(exclude_none=True), first_table))
    else:
        terms = merged(privacy_terms(settings, partial(_fewest_examples, source, path, data)), terms)
    addresses = gated_addresses(settings.peers) if settings.chaos else None
    # The members' salts decide how peers are grouped. They follow from the seed, so equal seeds give equal groups.
    salts = [hashlib.sha256(f"p2pfl/demo/{settings.seed}/{index}".encode()).digest() for index in range(settings.peers)]
    federation = create_federation(
        path, source, terms, data, settings.seed, addresses=addresses, table=table, salts=salts
    )
    charter = load_charter(path / CHARTER_FILE)
    if settings.chaos:
        verify_chaos(charter)
    if note := word_size_note(charter, path):
        notes_on_bits.append(note)
    chosen = {name: value for name, value in asdict(settings).items() if value not in (None, ())}
    del chosen["is_alpha_given"]
    write_atomic(path / "settings.toml", tomlkit.dumps({"p2pfl": __version__, **chosen}).encode())
    return replace(federation, notes=(*notes, *notes_on_bits))


def _shared_data(path: Path, source: str, settings: DemoSettings, changes: Mapping[str, Any]) -> _DemoData:
    """Return the data of a task without tables: all peers load the same dataset, and each takes its own part."""
    partition = {"partition": "dirichlet", "alpha": settings.alpha, "peers": settings.peers, "seed": settings.seed}
    location = {"path": str(Path(settings.data).absolute())} if settings.data else {}
    common = {**location, **partition, **changes}
    notes = []
    if common["partition"] in ("iid", "classes"):
        del common["alpha"]
        if settings.is_alpha_given:
            notes.append(f"warning: --alpha has no effect on the partition {common['partition']}")
    of_peers = [{**common, "index": index} for index in range(settings.peers)]
    if ":" in source:
        of_peers, own_notes = partition_own_task(source, path, of_peers, settings)
        notes += own_notes
    return _DemoData(table=None, of_peers=of_peers, notes=tuple(notes))


def _write_tables(path: Path, settings: DemoSettings) -> _DemoData:
    """Write a table for each peer and a common test table: parts of the user's table, or else made-up credits."""
    folder = path / DATA_FOLDER
    if settings.target:
        source = Path(settings.data)
        options = options_of({"reading": settings.reading or {}})
        tables = divide_table(source, settings.target, folder, settings.peers, settings.alpha, settings.seed, options)
    else:
        files = write_credits(folder, settings.peers, settings.alpha, settings.seed)
        tables = OwnTables(TABLE, files.banks, files.test, ())

    def from_peer_folder(file: Path) -> str:
        return str(Path("../..") / file.relative_to(path))

    of_peers: list[dict[str, Any]] = [
        {"path": from_peer_folder(file), "test_path": from_peer_folder(tables.test)} for file in tables.shares
    ]
    # The peers keep the user's reading options, so that `p2pfl predict` reads new files in the same way.
    reading = {key: value for key, value in (settings.reading or {}).items() if key not in _LOCATING_OPTIONS}
    if reading:
        of_peers = [{**data, "reading": reading} for data in of_peers]
    return _DemoData(tables.terms, of_peers, tables.review)


def _fewest_examples(source: str, path: Path, data: Sequence[Mapping[str, Any]]) -> int:
    task = load_task(source, path).task
    return min(len(read_data(task, each).train) for each in data)


def _bring_task(path: Path, source: str) -> str:
    """If the task is "FILE:NAME" and not a built-in one, copy that file to the run's folder. Return the new source."""
    file, colon, name = source.rpartition(":")
    if not colon:
        return source
    if not Path(file).is_file():
        raise InvalidConfig(f"--task {source}: there is no file {file}")
    shutil.copyfile(file, path / Path(file).name)
    return f"{Path(file).name}:{name}"


def run_demo(
    federation: LocalFederation,
    view: View,
    debug: bool = False,
    chaos: bool = False,
    lies: Mapping[str, str] | None = None,
) -> dict[str, Failure]:
    """Run all peers until they end, and show their progress. Return the failures by the peer's name.

    Args:
        federation: from `prepare_demo`.
        view: shows the run to the user.
        debug: whether to print tracebacks.
        chaos: whether to kill, freeze and disconnect peers during the run, as for `prepare_demo`.
        lies: what lying peers do, by their names; see `p2pfl.simulation.liars.LIES`.

    Raises:
        RoundFailed: all peers failed.
        KeyboardInterrupt: the user pressed Ctrl-C or closed the terminal; all peers have been stopped.
    """
    wrap = None
    if lies:
        from p2pfl.demo.lying_peer import lying  # noqa: PLC0415 - honest peers need no simulation

        wrap = partial(lying, lies=lies)
    launcher = Launcher(federation, debug, target=partial(run_process, wrap=wrap))
    chaos_if_wanted = _faults(federation, launcher) if chaos else nullcontext()
    with interrupted_by_signals(), chaos_if_wanted as faults:
        watch = Watch(launcher, view, faults)
        try:
            launcher.start()
            # A liar that the others have excluded would wait for them forever.
            while launcher.is_running(but=lies or ()):
                watch.look()
                time.sleep(POLL_SECONDS)
        finally:
            launcher.stop()
            watch.show()
    failures = launcher.failures()
    if len(failures) == len(federation.homes):
        traces = federation.path / PEERS_FOLDER
        raise RoundFailed(f"{describe(failures, len(failures))}; traces are in {traces}")
    return failures


@contextmanager
def _faults(federation: LocalFederation, launcher: Launcher) -> Iterator[Chaos]:
    """Open the gates in front of the peers, and yield the `Chaos` that injects this run's faults."""
    charter = load_charter(federation.path / CHARTER_FILE)
    names = [home.config.name for home in federation.homes]
    with gates_of(federation) as gates:
        faults = draw_faults(names, charter.averaging.topology_seed)
        yield Chaos(names, charter.rounds, faults, max_at_once(charter), LocalActions(launcher, gates))
