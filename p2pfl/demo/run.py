"""`p2pfl demo`: a whole federation on this machine, from empty folders to one model.

It takes the same steps for all peers that organizations take one by one: init, join, sign, run a peer. The peers are
real: each is a process and uses real sockets. This module has no influence on what they compute.
"""

import hashlib
import math
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import tomlkit

from p2pfl import __version__
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.privacy import epsilon_of, noise_for, rho_of
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import LARGE, MAX_EPSILON, AveragingTerms
from p2pfl.core.trace import Entry
from p2pfl.demo.chaos import Chaos, LocalActions, draw_faults, gated_addresses, gates_of, max_at_once, verify_chaos
from p2pfl.demo.credit_tables import write_credits
from p2pfl.demo.launcher import (
    Failure,
    Launcher,
    LocalFederation,
    create_federation,
    describe,
    interrupted_by_signals,
)
from p2pfl.demo.own_tables import OwnTables, divide_table
from p2pfl.gossip.group.feasibility import averaging_faults
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.gossip.round.rules import MIN_MASKED
from p2pfl.learning.credit import TABLE
from p2pfl.learning.task import load_task, read_data
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.run_files import PEERS_FOLDER
from p2pfl.node.disk.store import write_atomic
from p2pfl.tables.draft import with_scales
from p2pfl.tables.read_options import options_of

DATA_FOLDER = "data"
"""In the run's folder: made-up tables for the task `tabular`."""
POLL_SECONDS = 0.2
"""Time between two reads of the traces, which only the view needs."""
CLIP_NORM = 0.5
"""The largest norm of an update, if there is noise. For `digits` the median norm is 0.9 in the first rounds and 0.5 in
the last. In 60 rounds without noise, clipping at 0.5 costs eight peers 2 points of accuracy, and at 0.25 15 points."""
LIARS_CLIP_NORM = 1.0
"""The largest norm of an update, if a peer lies: it limits how far a false one can lead the model."""
EXAMPLE_CLIP = 1.0
"""The largest norm of one example's gradient, if there is noise in gradients. An unmeasured choice."""
DELTA = 1e-5
DEADLINES = {"start": 60.0, "round": 5.0}
"""In seconds. A round takes far less, even on a busy machine, so that equal seeds give equal models. Only a peer that
hangs exceeds the second deadline, and only once, because later rounds do not wait for it."""
CHAOS_DEADLINES = {"start": 60.0, "round": 4.0, "heartbeat": 2.0, "silence": 6.0}
"""In seconds. Shorter than `DEADLINES`: each peer that is frozen on purpose costs its group the second one once. But a
group needs 3 to 6 seconds to begin again without a dead member: with 1.5, one death cost every peer 3 to 4 rounds."""


@dataclass(frozen=True)
class DemoSettings:
    """The settings of `p2pfl demo`.

    Attributes:
        group_size: intended number of members in a group. Half of the demo's peers, so that there are two groups; the
            charter's default, 8, would put all peers into one.
        masks: whether the members' updates are masked.
        bits: bits of a masked value. With 16 or 8, members that have the same model send their changes to it.
        parts: into how many random parts the model is divided, of which each round averages one.
        alpha: the Dirichlet concentration of the peers' shares of data; smaller values make them differ more.
        noise: in sums, as a multiple of `CLIP_NORM`; 0 for none, or for what `epsilon` needs if that is set.
        epsilon: the privacy budget at a delta of 1e-5; 0 for what all rounds spend. For the task `tabular` it is that
            of each row, as in `p2pfl propose`; for other tasks that of a member's whole data.
        example_noise: in gradients, as a multiple of `EXAMPLE_CLIP`; 0 for none.
        chaos: whether peers are killed, frozen and disconnected during the run.
        liar: what the second peer does, see `p2pfl.simulation.liars.LIES`; `none` for a run to compare with; empty for
            a demo without liars.
        data: a file or folder of which each peer reads a share; empty for the task's own data.
        target: the column of that file to predict, for the task `tabular`. The draft then chooses the local steps.
        reading: how to read that table, as `reading` under `[data]`.
        patience: see `p2pfl.core.terms.TrainingTerms`; 0 to train in all rounds. None: as `charter new` drafts it for a
            table of one's own; otherwise 0.
    """

    peers: int = 8
    topology: str = "groups"
    group_size: int = 4
    rounds: int = 60
    task: str = "digits"
    alpha: float = 0.5
    seed: int = 0
    local_steps: int = 2
    batch_size: int = 32
    tolerance: float = 1e-6
    suite: str = "aes"
    masks: bool = True
    bits: int = 32
    parts: int = 1
    noise: float = 0.0
    epsilon: float = 0.0
    example_noise: float = 0.0
    chaos: bool = False
    liar: str = ""
    data: str = ""
    target: str = ""
    reading: Mapping[str, Any] | None = None
    patience: int | None = None

    @property
    def has_noise_for_rows(self) -> bool:
        """Whether the run has the noise that `p2pfl propose` drafts for a table."""
        return self.task == "tabular" and bool(self.epsilon) and not self.noise

    @property
    def has_noise_in_sums(self) -> bool:
        """Whether noise protects each member's whole data."""
        return bool(self.noise or self.epsilon) and not self.has_noise_for_rows


class View(Protocol):
    """Shows the run to the user."""

    def update(self, new: Mapping[str, Sequence[Entry]]) -> None:
        """Show new entries of the traces, by the peer's name."""

    def tell(self, name: str, text: str, mark: str) -> None:
        """Show in a line what happened to a peer, and from now on `mark` beside its state."""


def prepare_demo(path: Path, settings: DemoSettings, numbered: bool = False) -> LocalFederation:
    """Create the run's folder with a signed charter and a member's folder for each peer.

    Args:
        path: the run's folder; must be new or empty.
        settings: the user's choices.
        numbered: if `path` exists, use the first free of `path`-2, `path`-3 ... instead.

    Raises:
        InvalidConfig: a setting cannot be used, or the folder is not empty.
    """
    if not 2 <= settings.peers <= 128:
        raise InvalidConfig(f"--peers {settings.peers}: must be 2 to 128")
    if settings.masks and settings.peers < MIN_MASKED:
        raise InvalidConfig(
            f"--peers {settings.peers}: with two peers, each can compute the other's update from the average; "
            f"use {MIN_MASKED} or more, or add --no-masks"
        )
    if settings.bits not in {32, 16, 8} or (settings.bits != 32 and not settings.masks):
        raise InvalidConfig(f"--bits {settings.bits}: must be 32, 16 or 8, and only 32 works without masks")
    _verify_data(settings)
    _verify_noise(settings)
    if settings.topology != "groups":
        graph = overlay(settings.topology, settings.peers, settings.seed)
        averaging = AveragingTerms.model_validate(_averaging(settings))
        if faults := list(averaging_faults(settings.peers, averaging, graph)):
            raise InvalidConfig(faults[0])
    path.parent.mkdir(parents=True, exist_ok=True)
    if numbered:
        path = first_free(path)
        made = True
    else:
        made = _make_folder(path)
        if not made and any(path.iterdir()):
            raise InvalidConfig(f"{path}: is not empty; choose another folder")
    # Two demos may find the same empty folder; only one of them creates this one.
    if not _make_folder(path / PEERS_FOLDER):
        raise InvalidConfig(f"{path}: another run has just started there; choose another folder")
    try:
        return _prepare(path, settings)
    except BaseException:
        if made:
            shutil.rmtree(path)
        raise


def _verify_data(settings: DemoSettings) -> None:
    needs_target = bool(settings.data) and settings.task == "tabular"
    if bool(settings.target) != needs_target:
        raise InvalidConfig(
            "--data FILE and --target COLUMN belong together for --task tabular, and other tasks have no target; "
            "give all three, or leave --target out"
        )
    if settings.data and not Path(settings.data).exists():
        raise InvalidConfig(f"--data {settings.data}: no such file or folder")


def _verify_noise(settings: DemoSettings) -> None:
    if settings.has_noise_in_sums and not settings.masks:
        raise InvalidConfig("--noise and --epsilon need masked sums; leave out --no-masks")
    if settings.example_noise < 0:
        raise InvalidConfig(f"--example-noise: must not be negative, but is {settings.example_noise:g}")
    if settings.example_noise and settings.task == "tabular":
        raise InvalidConfig("--example-noise: not possible with the task tabular; give --epsilon in its place")
    if settings.noise < 0 or not 0 <= settings.epsilon <= MAX_EPSILON:
        raise InvalidConfig(f"--noise must not be negative, and --epsilon must be 0 to {MAX_EPSILON:g}")


def first_free(path: Path) -> Path:
    """Make and return the first folder of `path`, `path`-2, `path`-3 ... that is not there."""
    names = (path if number == 1 else path.with_name(f"{path.name}-{number}") for number in count(1))
    return next(name for name in names if _make_folder(name))


def _make_folder(path: Path) -> bool:
    """Make a folder; return whether it was not there."""
    try:
        path.mkdir()
    except FileExistsError:
        return False
    return True


def _prepare(path: Path, settings: DemoSettings) -> LocalFederation:
    source = _bring_task(path, settings.task)
    terms = {
        "training": _training(settings),
        "averaging": _averaging(settings),
        "security": {"suite": settings.suite},
        "deadlines": CHAOS_DEADLINES if settings.chaos else _deadlines(settings.peers),
    }
    table, data, notes = _table_and_data(path, settings)
    if table is not None and settings.has_noise_for_rows:
        terms = with_noise(terms, settings.epsilon)
        first_table = path / DATA_FOLDER / Path(data[0]["path"]).name  # the first peer stands for the proposer
        table = TableTerms.model_validate(with_scales(table.model_dump(exclude_none=True), first_table))
    else:
        terms |= _privacy(settings, partial(_fewest_examples, source, path, data))
    addresses = gated_addresses(settings.peers) if settings.chaos else None
    # From the seed, so that equal seeds give equal groups. In a demo no member has to distrust another.
    salts = [hashlib.sha256(f"p2pfl/demo/{settings.seed}/{index}".encode()).digest() for index in range(settings.peers)]
    federation = create_federation(
        path, source, terms, data, settings.seed, addresses=addresses, table=table, salts=salts
    )
    if settings.chaos:
        verify_chaos(load_charter(path / CHARTER_FILE))
    chosen = {name: value for name, value in asdict(settings).items() if value is not None}
    write_atomic(path / "settings.toml", tomlkit.dumps({"p2pfl": __version__, **chosen}).encode())
    return replace(federation, notes=notes)


def _training(settings: DemoSettings) -> dict[str, Any]:
    """Return the charter's `[training]`, without what its draft is to choose."""
    training: dict[str, Any] = {"rounds": settings.rounds}
    if not settings.target and not settings.has_noise_for_rows:
        training |= {"local_steps": settings.local_steps, "batch_size": settings.batch_size}
    if settings.has_noise_in_sums:
        training["clip_norm"] = CLIP_NORM
    elif settings.liar:
        training["clip_norm"] = LIARS_CLIP_NORM
    draft_chooses_patience = settings.patience is None and bool(settings.target) and not settings.liar
    if not draft_chooses_patience:
        training["patience"] = settings.patience or None  # None: train in all rounds
    return training


def _deadlines(peers: int) -> dict[str, float]:
    """Return `DEADLINES`, longer for many peers: they share this machine's cores."""
    usual = DEADLINES | {"heartbeat": 5.0, "silence": 20.0}
    return DEADLINES if peers < LARGE else {key: seconds * peers / 8 for key, seconds in usual.items()}


def _table_and_data(
    path: Path, settings: DemoSettings
) -> tuple[TableTerms | None, list[dict[str, Any]], tuple[str, ...]]:
    """Return the columns, if the task reads tables; each peer's `[data]`; and notes for the user."""
    if settings.task != "tabular":
        shared = {"partition": "dirichlet", "alpha": settings.alpha, "peers": settings.peers, "seed": settings.seed}
        given = {"path": str(Path(settings.data).absolute())} if settings.data else {}
        return None, [{**given, **shared, "index": index} for index in range(settings.peers)], ()
    folder = path / DATA_FOLDER
    if settings.target:
        source = Path(settings.data)
        options = options_of({"reading": settings.reading or {}})
        own = divide_table(source, settings.target, folder, settings.peers, settings.alpha, settings.seed, options)
    else:
        files = write_credits(folder, settings.peers, settings.alpha, settings.seed)
        own = OwnTables(TABLE, files.banks, files.test, ())
    above = Path("../..")  # from a peer's folder
    test = str(above / own.test.relative_to(path))
    data: list[dict[str, Any]] = [
        {"path": str(above / file.relative_to(path)), "test_path": test} for file in own.shares
    ]
    # For `predict`. What says where a table is in its file does not hold for other files.
    kept = {key: value for key, value in (settings.reading or {}).items() if key not in {"sheet", "header", "skip"}}
    data = [{**each, "reading": kept} if kept else each for each in data]
    return own.terms, data, own.review


def _privacy(settings: DemoSettings, fewest: Callable[[], int]) -> dict[str, Any]:
    """Return the charter's `[privacy]`, if there is noise; `fewest` counts the examples of the peer with the fewest."""
    terms = _noise_in_sums(settings)
    if settings.example_noise:
        terms["examples"] = _noise_in_gradients(settings, fewest())
    return {"privacy": terms} if terms else {}


def _noise_in_gradients(settings: DemoSettings, fewest: int) -> dict[str, Any]:
    rate = min(1.0, settings.batch_size / fewest)
    steps = settings.rounds * settings.local_steps
    # The error from drawing noise is negligible for any number of parameters, so 1 is enough here.
    spent = ExampleBudget(settings.example_noise, MAX_EPSILON, DELTA, rate, settings.local_steps, 1).spent(steps)
    epsilon = min(MAX_EPSILON, math.ceil(100 * spent + 1) / 100)
    terms = {"noise": settings.example_noise, "clip": EXAMPLE_CLIP, "epsilon": epsilon, "delta": DELTA}
    return terms | {"samples_min": fewest}


def _fewest_examples(source: str, path: Path, data: Sequence[Mapping[str, Any]]) -> int:
    task = load_task(source, path).task
    return min(len(read_data(task, each).train) for each in data)


def _noise_in_sums(settings: DemoSettings) -> dict[str, Any]:
    """Return the settings of noise in sums, sized so that one member of a group may be absent."""
    if not settings.has_noise_in_sums:
        return {}
    # The user gives the noise, epsilon, or both. One that is missing follows from the other.
    noise = settings.noise or noise_for(settings.rounds, settings.epsilon, DELTA)
    epsilon = settings.epsilon
    if not epsilon:
        spent = epsilon_of(settings.rounds * rho_of(noise), DELTA)
        epsilon = min(MAX_EPSILON, math.ceil(100 * spent) / 100)
    groups = max(1, settings.peers // min(settings.group_size, settings.peers))
    fewest = settings.peers // groups
    survivors = {"survivors": fewest - 1} if settings.topology == "groups" and fewest > MIN_MASKED else {}
    return {"noise": noise, "epsilon": epsilon, "delta": DELTA, **survivors}


def _averaging(settings: DemoSettings) -> dict[str, Any]:
    return {
        "topology": settings.topology,
        "group_size": settings.group_size,
        "masks": "on" if settings.masks else "off",
        "bits": settings.bits,
        **({"random_parts": settings.parts} if settings.parts != 1 else {}),
        "topology_seed": settings.seed,
        "tolerance": settings.tolerance,
    }


def _bring_task(path: Path, source: str) -> str:
    """Copy a user's task file to the charter's folder, as each member would have it; return the task's new source."""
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
    launcher = Launcher(federation, debug, lies)
    with interrupted_by_signals(), _faults(federation, launcher) if chaos else nullcontext() as faults:
        watch = _Watch(launcher, view, faults)
        try:
            launcher.start()
            while launcher.is_running():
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
    """Return the faults of this run, while the gates in front of the peers are open."""
    charter = load_charter(federation.path / CHARTER_FILE)
    names = [home.config.name for home in federation.homes]
    with gates_of(federation) as gates:
        faults = draw_faults(names, charter.averaging.topology_seed)
        yield Chaos(names, charter.rounds, faults, max_at_once(charter), LocalActions(launcher, gates))


class _Watch:
    """Reads the traces for the view and for faults. The peers do not depend on it."""

    def __init__(self, launcher: Launcher, view: View, chaos: Chaos | None) -> None:
        self._launcher = launcher
        self._view = view
        self._chaos = chaos
        self._is_display_working = True

    def look(self) -> None:
        """Show new entries, and begin and end faults."""
        new = self.show()
        if self._chaos is not None:
            for each in self._chaos.step(new, time.monotonic()):
                self._unless_display_failed(partial(self._view.tell, each.peer, each.text, each.mark))

    def show(self) -> Mapping[str, Sequence[Entry]]:
        """Show and return the new entries of the traces."""
        new: dict[str, list[Entry]] = {}
        # Faults need the traces even if nothing is shown any more.
        self._unless_display_failed(lambda: new.update(self._launcher.read_new()), always=self._chaos is not None)
        self._unless_display_failed(lambda: self._view.update(new))
        return new

    def _unless_display_failed(self, show: Callable[[], None], *, always: bool = False) -> None:
        """Call `show`; if it fails, show nothing more. With `always`, call it even after a failure."""
        if not (self._is_display_working or always):
            return
        try:
            show()
        except BrokenPipeError:
            self._is_display_working = False
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the latter is how rich says that nobody reads
            was_shown = self._is_display_working
            self._is_display_working = False
            if isinstance(error, Exception) and was_shown:
                with suppress(OSError):
                    sys.stderr.write(f"the display has stopped: {type(error).__name__}: {error}; the peers continue\n")
