"""Runs real peers in processes of their own that average given vectors, and measures each of their rounds.

A peer is a `p2pfl.node.jobs.training.setup.Peer` as in `p2pfl peer`, with its folder, its checkpoints on the disk and
its libp2p transport. There are two differences. The trainer returns a given vector instead of training. And the inputs
and outputs of the protocol machine are observed, to see when each stage began; the CPU time of each `Compute` is
measured.
"""

import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import Any

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    Compute,
    Effect,
    Emit,
    Input,
    Key,
    Machine,
    Persist,
    Received,
    Send,
    SendBulk,
    Trained,
    WorkKey,
)
from p2pfl.core.statements import Acknowledged, Statement
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.trace import RoundEnded
from p2pfl.core.upload_log import Checkpoint, Resume
from p2pfl.core.wire import StatementMessage
from p2pfl.trial.launcher import preload
from p2pfl.trial.local_federation import LocalFederation, create_federation

MEASURED_FILE = "measured.jsonl"
SECURE = ("base", "hide", "cut", "upload", "reduce", "result")
"""The computations that hide updates: mask and commit, verify commitments, sum and unmask. All others, such as
decoding, also happen without masks, or check the sums."""
VICTIMS = (2, 5)
"""The numbers of the peers that are killed. They are not adjacent: one would be the deputy of the other."""
KILL_ROUND = 1
UPDATE = 1e-2
"""What the first peer adds to all values in a round. The second adds twice as much, and so on."""
SAMPLE_SECONDS = 0.01
GIGABIT = "1gbit"
DEADLINES = {"start": 300.0, "round": 60.0, "heartbeat": 5.0, "silence": 60.0}
"""Long, so that a peer that shares two cores with seven others does not count as dead."""
_CLONE_NEWNET = 0x40000000
_TASK = """
import torch
from p2pfl.learning.task import Data, Examples, Task


class Vector(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.values = torch.nn.Parameter(torch.linspace(-1, 1, {parameters}))

    def forward(self, inputs):
        return inputs @ self.values[:4].reshape(2, 2)


class Ready(Task):
    def model(self):
        return Vector()

    def data(self, settings):
        one = Examples(torch.zeros(1, 2), torch.zeros(1, dtype=torch.int64))
        return Data(one, one)
"""


@dataclass(frozen=True)
class Case:
    """One measurement.

    Attributes:
        parameters: the length of the vector.
        members: the number of peers, all in one group.
        suite: the cipher suite of the channel and the masks.
        masks: whether masks hide the updates.
        bits: the size of a masked word; None for the charter's default.
        rounds: the number of rounds. The first is not counted.
        dropouts: how many of `VICTIMS` are killed in round `KILL_ROUND`, after all others have acknowledged the uploads
            and before they do.
        shaped: whether every peer has a network namespace of its own, with 1 Gbit/s in each direction.
        seconds: the time limit of the measurement.
        sampled: whether a thread in each peer samples its memory. Where the cores are busy, its wake-ups make a round
            about a tenth longer. Without it, `RoundCost.anonymous` is no peak.
    """

    parameters: int
    members: int
    suite: str
    masks: bool
    bits: int | None = None
    rounds: int = 4
    dropouts: int = 0
    shaped: bool = False
    seconds: float = 600.0
    sampled: bool = True

    @property
    def vector_bytes(self) -> int:
        """The size of the vector in float32."""
        return 4 * self.parameters


def ring_bits() -> tuple[int | None, ...]:
    """Return the values of `averaging.bits` that this version's charter allows; None if it has no such key."""
    return (32, 16) if "bits" in AveragingTerms.model_fields else (None,)


# In the peer's process


@dataclass
class RoundCost:
    """The times, memory and traffic of one peer in one round.

    Attributes:
        trained: when its vector was ready, in seconds of the monotonic clock.
        averaged: when it had the average, before it wrote its checkpoint.
        ended: when the checkpoint was on the disk.
        cpu: CPU seconds of its process from `trained` to `averaged`.
        round_cpu: CPU seconds from the end of the previous round to the end of this one.
        computed: CPU seconds of each kind of `Compute`.
        handled: CPU seconds of the protocol machine in the network loop, with its digests and signatures.
        payload: bytes of chunks that were sent, by kind.
        sent: bytes written to sockets from the end of the previous round to the end of this one.
        anonymous: the peak of anonymous memory from `trained` to `averaged`, minus that of a process without vectors.
        resident: the same for all resident memory, with the pages of mapped files.
        stages: seconds from `trained` to this peer's first statement of each kind.
        given, adopted: some values of its vector and of the average, from all chunks.
    """

    round: int = 0
    outcome: str = ""
    heard: int = 0
    trained: float = 0.0
    averaged: float = 0.0
    ended: float = 0.0
    cpu: float = 0.0
    round_cpu: float = 0.0
    computed: dict[str, float] = field(default_factory=dict)
    handled: float = 0.0
    payload: dict[str, int] = field(default_factory=dict)
    sent: int = 0
    anonymous: int = 0
    resident: int = 0
    stages: dict[str, float] = field(default_factory=dict)
    given: list[float] = field(default_factory=list)
    adopted: list[float] = field(default_factory=list)

    @property
    def secure_cpu(self) -> float:
        """CPU seconds of masking, of unmasking, and of making and verifying commitments."""
        return sum(self.computed.get(kind, 0.0) for kind in SECURE)

    @property
    def check_cpu(self) -> float:
        """CPU seconds of the check of the sums."""
        return self.computed.get("multiply", 0.0)


class Memory:
    """Samples the memory of this process while it averages."""

    def __init__(self, *, sampled: bool) -> None:
        self.without = (0, 0)
        """The anonymous and resident bytes of a process without vectors, which are subtracted."""
        self.most = 0
        self._sampling = threading.Event()
        self._statm, self._page = os.open("/proc/self/statm", os.O_RDONLY), os.sysconf("SC_PAGESIZE")
        if sampled:
            threading.Thread(target=self._sample, daemon=True).start()

    def now(self) -> tuple[int, int]:
        """Return anonymous and resident bytes."""
        # With pathlib, the samples took 4% of the processor time that is measured.
        _, resident, shared, *_ = os.pread(self._statm, 100, 0).split()
        return (int(resident) - int(shared)) * self._page, int(resident) * self._page

    def start(self) -> None:
        """Start to sample."""
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        self.most = self.now()[0]
        self._sampling.set()

    def stop(self) -> tuple[int, int]:
        """Return the peaks of anonymous and resident bytes since `start`, minus `base`."""
        self._sampling.clear()
        status = Path("/proc/self/status").read_text()
        highest = int(status.partition("VmHWM:")[2].split()[0]) * 1024
        anonymous, resident = self.without
        return max(self.most, self.now()[0]) - anonymous, highest - resident

    def _sample(self) -> None:
        while self._sampling.wait():
            self.most = max(self.most, self.now()[0])
            time.sleep(SAMPLE_SECONDS)


class Watched:
    """A protocol machine that records the cost of its rounds.

    Args:
        machine: the machine. Its inputs and effects stay unchanged, except for a peer that will be killed.
        me: this peer's place in the roster.
        bytes_out: returns the number of bytes written to sockets.
        file: receives a line of JSON for each round.
        memory: samples the memory of this process.
        awaited: the process is killed in `KILL_ROUND` after this many others have acknowledged the uploads; 0: never.
    """

    def __init__(
        self, machine: Machine, me: int, bytes_out: Callable[[], int], file: Path, memory: Memory, awaited: int
    ) -> None:
        self._machine, self._me, self._bytes_out, self._file = machine, me, bytes_out, file
        self._memory, self._awaited = memory, awaited
        self._acknowledged: set[int] = set()
        self._cost, self._computed, self._payload = (
            RoundCost(),
            defaultdict[str, float](float),
            defaultdict[str, int](int),
        )
        self._cpu_trained, self._cpu_ended, self._sent_ended = 0.0, time.process_time(), bytes_out()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Pass an input to the machine, and record its effects."""
        match input:
            case Trained():
                self._cost.given = _some(input.vector)
                self._cost.trained, self._cpu_trained = time.monotonic(), time.process_time()
                self._memory.start()
            case Received(_, StatementMessage(_, _, statement)) if self._awaited:
                self._note_others(statement)
        began = time.thread_time()
        effects = self._machine.handle(input, now)
        self._cost.handled += time.thread_time() - began
        return [seen for effect in effects if (seen := self._look(effect)) is not None]

    def _note_others(self, statement: Statement) -> None:
        if isinstance(statement.content, Acknowledged) and statement.content.round == KILL_ROUND:
            self._acknowledged.add(statement.signer)
            if len(self._acknowledged) >= self._awaited:
                os.kill(os.getpid(), signal.SIGKILL)

    def _look(self, effect: Effect) -> Effect | None:
        match effect:
            case Compute(key, work, _):
                return replace(effect, work=self._timed(_kind(key), work))
            case SendBulk(peers, message, payload):
                part = getattr(message, "part", None)
                self._payload[getattr(part, "name", type(message).__name__).lower()] += len(peers) * payload.nbytes
            case Send(_, StatementMessage(_, _, statement)) if statement.signer == self._me:
                if (
                    self._awaited
                    and statement.content.round == KILL_ROUND
                    and isinstance(statement.content, Acknowledged)
                ):
                    return None
                self._cost.stages.setdefault(type(statement.content).__name__.lower(), time.monotonic())
            case Persist(_, Checkpoint(_, average)) if self._cost.trained and not self._cost.averaged:
                self._cost.averaged = time.monotonic()
                self._cost.cpu = time.process_time() - self._cpu_trained
                self._cost.anonymous, self._cost.resident = self._memory.stop()
                self._cost.adopted = _some(average)
            case Emit(RoundEnded() as record):
                self._end(record)
        return effect

    def _timed(self, what: str, work: Callable[[], object]) -> Callable[[], object]:
        computed = self._computed  # counts for this round, even if the work ends later

        def timed() -> object:
            began = time.thread_time()
            try:
                return work()
            finally:
                computed[what] += time.thread_time() - began

        return timed

    def _end(self, record: RoundEnded) -> None:
        cost, cpu, sent = self._cost, time.process_time(), self._bytes_out()
        cost.round, cost.outcome, cost.heard, cost.ended = (
            record.round,
            record.outcome,
            len(record.heard),
            time.monotonic(),
        )
        cost.round_cpu, cost.sent = cpu - self._cpu_ended, sent - self._sent_ended
        cost.computed, cost.payload = dict(self._computed), dict(self._payload)
        cost.stages = {name: at - cost.trained for name, at in cost.stages.items()}
        with self._file.open("a") as file:
            file.write(json.dumps(asdict(cost)) + "\n")
        self._cost, self._computed, self._payload = RoundCost(), defaultdict(float), defaultdict(int)
        self._cpu_ended, self._sent_ended = cpu, sent


def _some(vector: Any) -> list[float]:
    return list(map(float, vector[:: max(1, len(vector) // 32)]))


def _kind(key: Key) -> str:
    """Return the kind of a computation."""
    return key.step.partition("/")[0] if isinstance(key, WorkKey) else key


def run_peer(path: str, awaited: int, cable: Connection | None, sampled: bool) -> None:
    """Run one peer of a case, in this process.

    Args:
        path: the peer's folder.
        awaited: see `Watched`.
        cable: receives the peer's address after it has moved to a network namespace of its own; None: it does not move.
        sampled: see `Case`.
    """
    if cable is not None:
        _enter_namespace(cable)
    from p2pfl.learning.trainers import make_trainer as trainers  # noqa: PLC0415 - needs torch
    from p2pfl.learning.trainers.trainer import LocalResult, Trainer  # noqa: PLC0415
    from p2pfl.node.disk.home import open_home  # noqa: PLC0415
    from p2pfl.node.jobs.training import run as running  # noqa: PLC0415
    from p2pfl.node.jobs.training import setup as peers  # noqa: PLC0415

    class ReadyTrainer(Trainer):
        def train(self, vector: Any, round: int, seconds: float = 0.0, mixed: bool = True, **_: int) -> LocalResult:
            del round, seconds, mixed
            update = vector.dtype.type(UPDATE * (1 + peer.plan.me))
            return LocalResult(vector + update, 0.0, 0.0, clipped=False, steps=1)

        def evaluate(self, vector: Any) -> dict[str, float]:
            del vector
            return {}

    class MeasuredPeer(peers.Peer):
        def machine(self, initial: Any, resume: Resume | None) -> Any:
            file = self.home.run_path / MEASURED_FILE
            out = self.transport
            return Watched(super().machine(initial, resume), self.plan.me, lambda: out.bytes_out, file, memory, awaited)  # type: ignore[union-attr]

    trainers.Trainer = ReadyTrainer  # type: ignore[misc]
    memory = Memory(sampled=sampled)
    home = open_home(Path(path))
    home = replace(home, config=home.config.model_copy(update={"history_every": 0}))
    peer = MeasuredPeer.prepare(home)
    anonymous, resident = memory.now()
    # The initial model is the first base, so it is one of the vectors that are counted.
    size = 4 * peer.initial.size
    memory.without = (anonymous - size, resident - size)
    running.run_peer(peer)


# In the parent


class CaseFailed(Exception):
    """A measurement failed; the message says why."""


def run_case(case: Case) -> list[list[RoundCost]]:
    """Run a case, and return the rounds of each peer that was not killed.

    Raises:
        CaseFailed: a peer failed, or the time limit was reached.
    """
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder, _bridge() if case.shaped else nullcontext():
        return _run(_federation(Path(folder) / "run", case), case)


def _federation(path: Path, case: Case) -> LocalFederation:
    path.mkdir()
    (path / "ready.py").write_text(_TASK.format(parameters=case.parameters))
    averaging = {
        "topology": "groups",
        "group_size": case.members,
        "masks": "on" if case.masks else "off",
        "settle_rounds": 0,
        **({} if case.masks else {"audit": "off"}),  # masked rounds are compared with the cheapest ones
        **({} if case.bits is None or not case.masks else {"bits": case.bits}),
    }
    terms = {
        "training": {"rounds": case.rounds, "local_steps": 1, "batch_size": 1},
        "averaging": averaging,
        "security": {"suite": case.suite},
        "deadlines": DEADLINES,
    }
    places = None
    if case.shaped:
        places = [(place, place) for place in (f"/ip4/{_address(n)}/tcp/4001" for n in range(case.members))]
    return create_federation(path, "ready.py:Ready", terms, [{}] * case.members, 0, addresses=places)


def _run(federation: LocalFederation, case: Case) -> list[list[RoundCost]]:
    preload()
    context = multiprocessing.get_context("forkserver")
    victims = VICTIMS[: case.dropouts]
    processes: list[ForkServerProcess] = []
    files = [home.run_path / MEASURED_FILE for home in federation.homes]
    until = time.monotonic() + case.seconds
    try:
        for number, home in enumerate(federation.homes):
            awaited = case.members - case.dropouts if number in victims else 0
            ours, theirs = context.Pipe() if case.shaped else (None, None)
            processes.append(context.Process(target=run_peer, args=(str(home.path), awaited, theirs, case.sampled)))
            processes[-1].start()
            if ours is not None:
                _plug(number, ours)
        kept = [number for number in range(case.members) if number not in victims]
        while any(_lines(files[number]) < case.rounds for number in kept):
            time.sleep(0.1)
            ended = [n for n in kept if not processes[n].is_alive() and _lines(files[n]) < case.rounds]
            if ended:
                raise CaseFailed(f"peer-{ended[0]} ended with {processes[ended[0]].exitcode}")
            if time.monotonic() > until:
                raise CaseFailed(f"not over after {case.seconds:.0f} s")
        return [[RoundCost(**json.loads(line)) for line in files[n].read_text().splitlines()] for n in kept]
    finally:
        for process in processes:
            process.kill()
            process.join()


def _lines(file: Path) -> int:
    return file.read_bytes().count(b"\n") if file.exists() else 0


# Links of 1 Gbit/s


def _address(number: int) -> str:
    return f"10.78.0.{number + 1}"


def _call(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CaseFailed(f"{' '.join(command)}: {done.stderr.strip()}")


@contextmanager
def _bridge() -> Iterator[None]:
    """Create a bridge in the network namespace of this process, which must not be the one of the system."""
    _call("ip", "link", "add", "bridge", "type", "bridge")
    try:
        _call("ip", "link", "set", "bridge", "up")
        yield
    finally:
        _call("ip", "link", "del", "bridge")


def _plug(number: int, cable: Connection) -> None:
    """Connect a peer's namespace to the bridge. The bridge's end limits the speed of what the peer receives."""
    if not cable.poll(30):
        raise CaseFailed("a peer found no network of its own")
    end = f"peer{number}"
    _call("ip", "link", "add", end, "type", "veth", "peer", "name", "eth0", "netns", str(cable.recv()))
    _call("ip", "link", "set", end, "master", "bridge", "up")
    _shape(end)
    cable.send(_address(number))


def _enter_namespace(cable: Connection) -> None:
    """Move this process to a network namespace of its own, and limit the speed of what it sends."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNET):
        raise CaseFailed(f"no network of its own: {os.strerror(ctypes.get_errno())}")
    cable.send(os.getpid())
    address = cable.recv()
    _call("ip", "link", "set", "lo", "up")
    _call("ip", "addr", "add", f"{address}/24", "dev", "eth0")
    _call("ip", "link", "set", "eth0", "up")
    _shape("eth0")


def _shape(device: str) -> None:
    _call("tc", "qdisc", "add", "dev", device, "root", "tbf", "rate", GIGABIT, "burst", "256k", "latency", "50ms")


if __name__ == "__main__":
    try:
        print(json.dumps([[asdict(cost) for cost in rounds] for rounds in run_case(Case(**json.loads(sys.argv[1])))]))
    except CaseFailed as error:
        sys.exit(str(error))
