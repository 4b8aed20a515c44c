"""The process of one copy of the script, and what it has reported."""

import json
import math
import os
import signal
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import round_text
from p2pfl.core.trace import Evaluated, Event, PeerFinished, RoundEnded
from p2pfl.node.disk.mistakes_file import Mistake, has_room
from p2pfl.script.comparison import Curve
from p2pfl.script.mistakes.short_files import failed_save
from p2pfl.script.role import EVENTS_FILE, Gate, Role
from p2pfl.script.trial.batch_loop import BatchLoop
from p2pfl.script.units import Unit
from p2pfl.script.warning import OF_PEER
from p2pfl.trial.starter import Starter
from p2pfl.trial.union import Collected

LOG_FILE = "log.txt"
SHOWN_LINES = 40


class ScriptFailed(RoundFailed):
    """A copy has ended too soon. `output` has its traceback, or its last lines."""

    output = ""


class Split(NamedTuple):
    """A partitioned dataset: its length, the alpha (None for random parts), and the hash of its labels."""

    examples: int
    alpha: float | None
    digest: str
    in_blocks: bool = False

    @property
    def method(self) -> str:
        """How the parts were made, in words."""
        if self.in_blocks:
            return "as consecutive blocks"
        return "at random (IID), for lack of labels" if self.alpha is None else f"by label, alpha {self.alpha:g}"


class MeanOutputs(NamedTuple):
    """Means over a copy's training rows, with an entry for each output. A classifier's outputs are probabilities."""

    outputs: list[float]
    targets: list[float]
    squared_targets: list[float]
    loss: float
    fits_mean: bool
    """Whether the loss is the squared error, or the plain cross-entropy of two classes."""


class Update(NamedTuple):
    """The L2 norm of a round's change in the shared parameters, and its steps; 0 if the framework does not tell."""

    length: float = 0.0
    steps: int = 0


@dataclass(frozen=True)
class Start:
    """The model that a script gave `p2pfl.join`.

    Attributes:
        checksums: of each tensor.
        shapes: of each tensor.
        generator: a checksum of the state of torch's generator.
        untrained: the trainable parameters of torch that show no sign of training.
    """

    checksums: Mapping[str, int] = field(default_factory=dict)
    shapes: Mapping[str, list[int]] = field(default_factory=dict)
    generator: int = 0
    untrained: Sequence[str] = ()


@dataclass
class Record:
    """What a copy has reported: its `rounds` and optimizer `steps` so far, and the L2 norm of its largest update."""

    gates: set[Gate] = field(default_factory=set)
    splits: list[Split] = field(default_factory=list)
    is_sequence: dict[int, bool] = field(default_factory=dict)
    """For each partitioned length, whether its only dataset was a one-dimensional array, whose order is lost."""
    partition_id_by: Literal["trial", "script"] | None = None
    """Who has set the `partition-id` that a Flower app has read."""
    examples: int | None = None
    total_steps: int | None = None
    has_own_length: bool = False
    """Whether the script or its trainer plans a number of steps, whatever the rounds are."""
    trains_with_sgd: bool | None = None
    """Whether all of torch's optimizers that have made steps are SGD; None without any."""
    curve: Curve = field(default_factory=dict)
    rounds: int = 0
    steps: int = 0
    largest_update: float = 0.0
    longest_update: Update = field(default_factory=Update)
    warms_up: bool = False
    """Whether its last round has ended with a higher learning rate than any before."""
    names: dict[str, str] | None = None
    """By variable, the digests of a federated copy's classes, vocabularies and columns, once it has joined."""
    has_moments: bool = False
    """Whether a baseline trains with Adam, and the trial's terms would let it share the second moments."""
    start: Start = field(default_factory=Start)
    """Only the first copy and one federated copy report it."""
    drawn_steps: set[int | None] = field(default_factory=set)
    """The numbers of steps that `federation.batches` gave its rounds; None for a round that did not use it."""
    unchanged: set[str] = field(default_factory=set)
    """The buffers that a baseline's training has not changed so far."""
    sketches: dict[int | None, NDArray[np.float32]] = field(default_factory=dict)
    """On a graph, those of its model after each number of rounds; under None, that of a peer's last model."""
    finished: PeerFinished | None = None
    last_metrics: dict[str, float] = field(default_factory=dict)
    """Those of its peer's last model. A peer that ends while the copy still trains cannot evaluate that."""
    own_metrics: dict[str, float] = field(default_factory=dict)
    """Those of that model with the site's own statistics of batch norm; empty if the trial averages none."""
    uses_own_statistics: bool = False
    """Whether the script has taken them, so that `own_metrics` are those of the model that it saves."""
    best_round: int | None = None
    """The rounds of the model that a baseline keeps by `training.monitor`."""
    unit: Unit | None = None
    """That of its main metric, if the script has summed statistics, and the metric has one."""
    inputs: str | None = None
    """The hash of the list of inputs that the first copy has written."""
    collected: Collected = field(default_factory=Collected)
    statistics: dict[str, Any] = field(default_factory=dict)
    shareable: dict[str, Any] = field(default_factory=dict)
    withheld: str = ""
    """The first copy's `[shared.statistics]` and `[shared.metrics]`, and why it could not share the latter."""
    written: set[Path] = field(default_factory=set)
    """The files and folders that its Python code has written or removed, relative to the working folder."""
    read: set[Path] = field(default_factory=set)
    """With `--sites`, the files of the trial's time that it has read without having written them."""
    has_connected: bool = False
    downloaded: set[Path] = field(default_factory=set)
    """Those of `written` that it made after it had asked for a host, and that may be the same for all sites."""
    mistakes: list[Mistake] = field(default_factory=list)
    round_length: str = ""
    """What `federation.batches` has said of the first round; empty if the script does not use it."""
    steps_by_round: list[int] = field(default_factory=list)
    """Of its busiest optimizer; 0 if its framework does not tell."""
    training_seconds: list[float] = field(default_factory=list)
    evaluation_seconds: list[float] = field(default_factory=list)
    halved_rounds: int = 0
    """How many of its peer's sums had 16 bits."""
    epoch_steps: int | None = None
    """The steps in an epoch of `federation.epoch`, or of a trainer that plans whole `trainer_epochs`."""
    trainer_epochs: int | None = None
    batch_loop: BatchLoop | None = None
    embedding_share: float = 0.0
    averages_batch_norm: bool = False
    is_pretrained: bool = False
    """Whether its batch norm came with the statistics of an earlier training."""
    batch_rows: int | None = None
    """The length of the first batch with which a baseline has trained."""
    has_momentum: bool = False
    means: MeanOutputs | None = None

    @property
    def round_steps(self) -> float:
        """The mean steps in a round."""
        return sum(self.steps_by_round) / max(len(self.steps_by_round), 1)

    @property
    def longest_seconds(self) -> float:
        """The longest training of a round."""
        return max(self.training_seconds, default=0.0)

    def describe_as(self, other: Record) -> None:
        """Take over from the copy that has the union of all sites' lists what the job's terms need of the first."""
        self.inputs = other.inputs
        self.start = other.start
        self.statistics = other.statistics
        self.shareable = other.shareable
        self.withheld = other.withheld

    def note_of_peer(self, event: Event) -> None:
        """Take in an event from the trace of the copy's peer."""
        if isinstance(event, Evaluated):
            self.curve[event.rounds] = event.metrics
        elif isinstance(event, RoundEnded):
            self.halved_rounds += event.halved
        elif isinstance(event, PeerFinished):
            self.finished = event
            self.last_metrics = self.curve.get(event.round, {})


class Copy:
    """Starts a copy in a process group of its own, so that `stop` also reaches its children."""

    def __init__(self, role: Role, command: Sequence[str], environment: Mapping[str, str], starter: Starter) -> None:
        self.role = role
        self._starter = starter
        self.record = Record()
        self.has_ended = False
        self._log = role.folder / LOG_FILE
        self._bytes_read = 0
        role.output.mkdir(parents=True)
        (role.folder / EVENTS_FILE).touch()
        self.started_at = role.output.stat().st_mtime_ns  # by the clock that also dates the script's files
        self._process = starter.start(role, command, environment, self._log)

    def poll(self) -> None:
        """Read the copy's news.

        Raises:
            P2pflError: it has failed, or has ended before its last round.
        """
        if self.has_ended:
            return
        code = self._process.poll()  # first, so that the last events of an ended copy are read
        with (self.role.folder / EVENTS_FILE).open("rb") as file:
            file.seek(self._bytes_read)
            # The copy may be writing the last line. Read line by line, its rest could come as a line of its own.
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._bytes_read += len(line) + 1
            self._note(json.loads(line))
        if code is None:
            return
        if code or "leave" not in self.record.gates:
            self.stop()
            raise self._failure(self._why_ended(code), "".join(deque(self._lines(), SHOWN_LINES)))
        self.has_ended = True  # What it has left running, such as an upload, goes on as it would under `python`.
        if self.role.mode == "federated" and (mistake := failed_save(self.role.output, values=0)):
            raise RoundFailed(mistake.text)

    def stop(self) -> None:
        """Kill the copy and what it has started, unless it has succeeded."""
        if not self.has_ended:
            with suppress(ProcessLookupError, PermissionError):  # The group has no live process.
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.kill()  # A new fork may not have its group yet.
            self._process.wait()
            self.has_ended = True

    def _lines(self) -> Iterator[str]:
        with self._log.open(errors="replace") as file:
            yield from file

    def _note(self, event: Mapping[str, Any]) -> None:  # noqa: PLR0912, PLR0915 - one case for each event
        record = self.record
        match event["event"]:
            case "arrived":
                record.gates.add(event["gate"])
            case "imported":
                self._starter.preload(event["module"])
            case "changed_variable":
                self._starter.variables.append(event["name"])
            case "initialized":
                record.start = Start(**event["start"])
            case "planned":
                record.total_steps = event["total_steps"]
            case "counted":
                record.examples = event["examples"]
            case "partitioned":
                record.splits.append(Split(event["count"], event["alpha"], event["digest"], "in_blocks" in event))
            case "scrambled":
                record.is_sequence[event["count"]] = event["is_sequence"]
            case "evaluated":
                record.curve[event["rounds"]] = event["metrics"]
                record.best_round = event["best_round"]
            case "own_statistics":
                record.own_metrics = event["metrics"]
                record.uses_own_statistics = event["is_deployed"]
            case "listed":
                record.inputs = event["sha256"]
            case "collected":
                record.collected.note(event)
            case "probed":
                record.unit = Unit(*event["unit"])
            case "summed":
                record.statistics = event["statistics"]
            case "described":
                record.shareable = event["metrics"]
                record.withheld = event["withheld"]
            case "trained":
                record.rounds = event["rounds"]
                record.steps = event["steps"] or record.steps + (event["drawn"] or 0)  # Only torch's are counted.
                record.drawn_steps.add(event["drawn"])
                record.training_seconds.append(event["seconds"])
                if math.isfinite(event["norm"]):
                    record.largest_update = max(record.largest_update, event["norm"])
            case "updated":
                record.longest_update = max(record.longest_update, Update(event["length"], event["steps"]))
                record.warms_up = event["warms_up"]
            case "named":
                record.names = event["digests"]
            case "timed_evaluation":
                record.evaluation_seconds.append(event["seconds"])
            case "round_steps":
                record.steps_by_round.append(event["steps"])
            case "epoch" | "planned_epochs":
                record.epoch_steps = event["steps"]
                record.trainer_epochs = event.get("epochs")
            case "looped":
                record.batch_loop = BatchLoop(**event["loop"])
            case "averages_batch_norm":
                record.averages_batch_norm = True
            case "layers":
                record.embedding_share = event["embedding_share"]
                record.is_pretrained = event["is_pretrained"]
            case "mistaken":
                mistake = Mistake(**event["mistake"])
                if mistake.kind == OF_PEER or has_room(record.mistakes, mistake):
                    record.mistakes.append(mistake)
            case "has_moments":
                record.has_moments = True
            case "has_own_length":
                record.has_own_length = True
            case "stepped":
                record.trains_with_sgd = event["is_sgd"] and record.trains_with_sgd is not False
                record.has_momentum |= event["has_momentum"]
            case "predicted":
                record.means = MeanOutputs(**event["means"])
            case "app_partitioned":
                record.partition_id_by = event["by"]
            case "wrote":
                record.written.add(Path(event["path"]))
                if record.has_connected:
                    record.downloaded.add(Path(event["path"]))
            case "read":
                record.read.add(Path(event["path"]))
            case "connected":
                record.has_connected = True
            case "batch":
                record.batch_rows = event["rows"]
            case "drew":
                record.round_length = event["length"]
            case "watched":
                record.unchanged = set(event["unchanged"])
            case "sketched":
                record.sketches[event["rounds"]] = np.frombuffer(bytes.fromhex(event["sketch"]), np.float32)
            case "refused":
                kind = InvalidConfig if event["code"] == InvalidConfig.exit_code else RoundFailed
                raise kind(f"{event['reason']} (in the copy {self.role.name})")
            case "crashed":
                raise self._failure("failed with the error above", event["traceback"])

    def _why_ended(self, code: int) -> str:
        if code == -signal.SIGKILL:
            return "was killed, as happens when memory runs out; try fewer --peers"
        if code < 0:
            return f"was ended by signal {-code}, {signal.strsignal(-code)}"
        if code:
            return f"ended with exit code {code}"
        if "join" not in self.record.gates:
            return (
                "ended without joining; write `federation = p2pfl.join(model=model, total_steps=epochs)` and "
                "`for epoch in federation:`, or give its trainer p2pfl's callback"
            )
        return (
            f"ended in {round_text(self.record.rounds)}; let `for epoch in federation` run to its end, or call "
            "federation.step() until federation.is_finished, and stop early with --set training.patience=5"
        )

    def _failure(self, what: str, output: str) -> ScriptFailed:
        failure = ScriptFailed(f"the script {what}; its output is in {os.path.relpath(self._log)}")
        failure.output = output
        return failure
