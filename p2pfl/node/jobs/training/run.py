"""One run of a training peer, from its start or restart until the last round, a signal, or an error.

The *charter* is the settings of the training, which all members have signed. The protocol is a state machine without
I/O, the *machine*. A `Driver` runs it on the network. This file connects both to local training and to the files in the
member's run folder: checkpoints, the model, the status, and the *trace*, which is the log of all events.

`run_charter` locks the run folder, and then a `_Run` goes through three steps:

1. `begin` opens the files, and finds out from the checkpoints where the peer goes on.
2. `_take_part` runs the protocol, and beside it some background tasks.
3. `_end` chooses the model to end with, and saves it.

A peer runs either alone (`p2pfl peer`), or as a job of the long-running `p2pfl serve`; see `Peer.is_served`. In that
case, `p2pfl serve` answers diagnostic requests and has the port for metrics.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
import trio

from p2pfl.core.errors import InvalidConfig, StoreFailed
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import TimerFired, Vector, WorkFailed
from p2pfl.core.trace import Evaluated, Event, Note, PeerFinished, Refused, RoundEnded, State, Waiting
from p2pfl.core.upload_log import Checkpoint, Record
from p2pfl.core.wire import VERSION
from p2pfl.gossip.group.events import MovedBack
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.start import START
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.learning.task import make_model
from p2pfl.learning.vector import assign, notes, save_model, share_the_rest
from p2pfl.node.attendant import Attendant
from p2pfl.node.chunk_pool import reusing_chunks
from p2pfl.node.disk.checkpoint_file import MappedCheckpoint
from p2pfl.node.disk.checkpoints import Checkpoints, Opened
from p2pfl.node.disk.count_file import keep_count
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.run_files import CONTRIBUTORS_FILE, FINISHED_FILE, HISTORY_FILE, MODEL_FILE, STATE_FOLDER
from p2pfl.node.disk.seed_file import keep_seed
from p2pfl.node.disk.store import FOLDER_MODE, exclusive, privately, read_text, write_atomic, write_quickly
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.driver import Driver, Hooks, Worker
from p2pfl.node.jobs.training.best_average import Chosen, OwnBest
from p2pfl.node.jobs.training.contributors import Contributors
from p2pfl.node.jobs.training.kept_split import keep_record
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.jobs.training.latest_model import LatestModel, open_history
from p2pfl.node.jobs.training.local_training import LocalTraining, pay_for_steps
from p2pfl.node.jobs.training.same_values import ComparingWorker, SameValues
from p2pfl.node.jobs.training.script_task import MOVED_BACK, same_of, warn_script
from p2pfl.node.jobs.training.setup import Peer, TrainingMachine
from p2pfl.node.jobs.training.stop_signals import restoring_signal_handlers, stop_on_signal
from p2pfl.node.memory import mapped, return_large_blocks
from p2pfl.node.monitoring.doctor_messages import RELEASE
from p2pfl.node.monitoring.health import Endpoint, listen
from p2pfl.node.monitoring.logs import log_event, logging_to
from p2pfl.node.monitoring.metrics import Metrics, Sources, pages
from p2pfl.node.monitoring.status import bytes_in, free_bytes
from p2pfl.node.monitoring.status_file import METRICS_FILE, STATUS_FILE, StatusWriter
from p2pfl.node.network.discovery import address_signer
from p2pfl.tables.notes import Note as TableNote

DROPOUT_SECONDS = 1.0
"""Seconds between two checks of who has dropped out, while a peer waits to begin."""
METRICS_SECONDS = 2.0


class Ended(NamedTuple):
    """How a run ended.

    Attributes:
        is_training: whether a thread still makes local steps, because the peer was stopped in the middle of them. The
            caller should end the process rather than wait for it.
        has_next_charter: whether the peer was stopped to go on under the next charter.
        absent: the names of the members who were offline when the next charter took over.
    """

    is_training: bool
    has_next_charter: bool
    absent: frozenset[str]


def run_peer(peer: Peer) -> bool:
    """Run a peer; return whether a thread still makes local steps, as `Ended.is_training`."""
    return run_charter(peer).is_training


def run_charter(
    peer: Peer, watch: Callable[[Event], None] = lambda _: None, dropped_out: Callable[[], set[str]] = set
) -> Ended:
    """Run a peer until the charter's last round, until the next charter, or until a signal stops it.

    `watch` is called with each event of its trace. `dropped_out` returns the members that will never come.

    Raises:
        P2pflError: the run failed.
    """
    home = peer.home
    torch.set_num_threads(home.config.threads)
    return_large_blocks()
    # Network buffers for chunks of the vector are usually kept in a pool. With 8 or 16 bits, peers sum changes of the
    # model. They then need most memory when these buffers are idle, so a pool would add to the peak.
    sums_changes = peer.federation.charter.averaging.bits in (8, 16)
    pooled_parameters = 0 if sums_changes else peer.initial.size
    with (
        _private(home.run_path),
        restoring_signal_handlers(),
        exclusive(home.run_path, RUNNING),
        logging_to(home.config.logging, home.path),
        reusing_chunks(pooled_parameters),
        ExitStack() as files,
    ):
        _verify_unfinished(home.run_path / FINISHED_FILE, peer.plan.charter)
        run = _Run.begin(peer, files)
        run.watch = watch
        run.dropped_out = dropped_out
        is_training = bool(trio.run(run.run))
        return Ended(is_training, run.has_next_charter, run.absent)


def _verify_unfinished(path: Path, charter: bytes) -> None:
    if path.exists() and read_text(path, "what this peer has finished").strip() == charter.hex():
        raise InvalidConfig(
            f"{path}: this peer has completed all rounds of this charter; its model is {MODEL_FILE} beside it. "
            "Agree on a new charter to train on, or remove this folder to take part anew"
        )


@dataclass
class _Run:
    """The open files and the state of one run.

    Attributes:
        peer: the peer that runs.
        checkpoints: its state folder.
        machine: its protocol.
        latest: its latest model, with the number of rounds that led to it.
        trainer_state: the trainer's state from the checkpoint that it resumed from.
        trace: the trace file.
        status: the status file.
        metrics: the values for monitoring.
        resumed_at: the first round of this run.
        notes: what was noticed while the files were opened, for the trace.
        best: keeps the model that did best on this member's held-out data, in case the last one is much worse.
        contributors: records which members' updates have gone into the model.
        finished: the protocol's last event.
        has_next_charter, absent: see `Ended`.
        watch, dropped_out: see `run_charter`.
    """

    peer: Peer
    checkpoints: Checkpoints
    machine: TrainingMachine
    latest: LatestModel
    trainer_state: bytes | None
    trace: TraceWriter
    status: StatusWriter
    metrics: Metrics
    resumed_at: Round
    notes: tuple[str, ...]
    best: OwnBest
    contributors: Contributors
    finished: PeerFinished | None = None
    has_next_charter: bool = False
    absent: frozenset[str] = frozenset()
    watch: Callable[[Event], None] = lambda _: None
    dropped_out: Callable[[], set[str]] = set

    @classmethod
    def begin(cls, peer: Peer, files: ExitStack) -> "_Run":
        """Open the files of a run, and find out where it starts.

        After this, only the machine and `latest` hold vectors of the model's size.
        """
        run_path = peer.home.run_path
        config = peer.home.config
        initial = mapped(peer.initial.take(), run_path)  # backed by a file, to save memory
        remarks = keep_seed(run_path, peer.seed, config.seed)  # must precede the checkpoints; see `seed_for`
        if peer.count is not None:  # The noisy number of examples must stay the same after a restart.
            keep_count(run_path, peer.plan.charter, peer.count)
        opened = _open_checkpoints(peer, initial)
        files.callback(opened.checkpoints.close)
        keep_record(peer.data, run_path, peer.federation.charter, peer.home.data)  # of which rows are held out
        trace = TraceWriter(run_path / TRACE_FILE, partial(_traffic, peer), config.logging.trace_bytes)
        files.callback(trace.close)
        remarks += opened.notes
        if opened.trainer is not None:
            remarks += peer.trainer.restore(opened.trainer)
        checkpoint = Checkpoint(Round(0), initial, None) if opened.resume is None else opened.resume.checkpoint
        # A checkpoint has the last average, `base`, and what local training has changed since then, `update`.
        vector = checkpoint.base if checkpoint.update is None else checkpoint.base + checkpoint.update
        model = peer.trainer.model_after(vector, checkpoint.mixed)
        every = config.history_every
        history = files.enter_context(open_history(run_path / HISTORY_FILE, every, model.nbytes, checkpoint.round))
        status = StatusWriter(run_path / STATUS_FILE)
        return cls(
            peer=peer,
            checkpoints=opened.checkpoints,
            machine=peer.machine(initial, opened.resume),
            latest=LatestModel(model, checkpoint.round, history, every),
            trainer_state=opened.trainer,
            trace=trace,
            status=status,
            metrics=_metrics_of(peer, status, opened.checkpoints),
            resumed_at=checkpoint.round,
            notes=tuple(remarks),
            best=OwnBest(peer),
            contributors=Contributors(run_path / CONTRIBUTORS_FILE, peer.started.member),
        )

    async def run(self) -> bool:
        """Run to the end, and save the model; return whether a thread still makes local steps."""
        peer = self.peer
        self.record(replace(peer.started, resumed_at=self.resumed_at))
        about_data = [f"read: {line}" for line in peer.notes]
        about_model = notes(peer.trainer.model)
        for text in (*about_data, *about_model, *self.notes):
            self.record(Note(text))
        for note in peer.notes:
            if isinstance(note, TableNote) and note.is_warning:
                add_warning(peer.home.run_path, note)
        is_training = await self._take_part()
        self._end(is_training=is_training)
        return is_training

    def _end(self, *, is_training: bool) -> None:
        """Choose and save this member's model, and record the end of the run."""
        peer = self.peer
        latest = self.latest
        if (finished := self.finished) is None:
            raise RuntimeError("the protocol ended without a PeerFinished event")
        chosen = Chosen(latest.vector, earlier=None, warnings=())
        if not is_training:  # else a thread still uses the trainer's model
            metrics = peer.trainer.evaluate(latest.vector)
            chosen = self.best.choose(latest.vector, metrics.get("loss"), is_done=finished.outcome == "done")
            if chosen.earlier is not None:  # The model of an earlier round replaces the last one.
                metrics = peer.trainer.evaluate(chosen.model)
            self.record(Evaluated(latest.rounds, metrics))
        warning = "; ".join(filter(None, (finished.reason, *chosen.warnings)))
        self._save_model(chosen, warning)
        save_average(peer, self.machine.last_average)
        if finished.outcome == "done":
            write_atomic(peer.home.run_path / FINISHED_FILE, f"{peer.plan.charter.hex()}\n".encode())
        has_common_model = finished.agreed and chosen.earlier is None
        self.record(replace(finished, agreed=has_common_model, reason=warning))

    def record(self, event: Event) -> None:
        """Add an event to the trace and the log, and update the status file and the metrics.

        Raises:
            StoreFailed: the trace cannot be written.
        """
        self.trace.write(event)
        self.status.note(event)
        self.metrics.note(event, time.time())
        log_event(event)
        if isinstance(event, RoundEnded):
            self.contributors.note(event)
        if isinstance(event, MovedBack):  # A user's training script, if there is one, gets this as a warning.
            warn_script(self.peer.federation.task.task, MOVED_BACK)
        self.watch(event)
        if isinstance(event, PeerFinished):
            self.status.write()

    async def _take_part(self) -> bool:
        """Connect the protocol to training and files, and drive it; return whether a thread still makes local steps."""
        peer = self.peer
        latest = self.latest
        charter = peer.federation.charter
        config = peer.home.config
        names = {PeerId(member.peer_id): member.name for member in charter.members}

        def emit(event: Event) -> None:
            if isinstance(event, PeerFinished):
                self.finished = event  # Recorded after the model is saved, so readers of the event find the model.
            elif isinstance(event, Refused):
                self.record(replace(event, who=names.get(PeerId(event.who), event.who)))
            else:
                self.record(event)

        # With differential privacy for single examples, local steps are charged to the budget before they are made.
        budget = charter.example_budget
        pay = None if budget is None else partial(pay_for_steps, budget, self.checkpoints)
        warn = partial(add_warning, peer.home.run_path)
        worker = LocalTraining(
            peer.trainer, config.evaluate_every, self.trainer_state, pay, config.threads, self.best, warn
        )

        def persist(record: Record) -> MappedCheckpoint | None:
            state = worker.state_before(record.round) if isinstance(record, Checkpoint) else None
            return self.checkpoints.persist(record, state)

        def adopt(round: Round, vector: Vector, mixed: bool) -> None:
            latest.adopt(round, peer.trainer.model_after(vector, mixed))

        try:
            return await self._drive(worker, Hooks(emit, adopt, persist, self.metrics.refused))
        except Exception as error:
            with suppress(StoreFailed):  # A failure to write the trace must not hide `error`.
                self.record(self.finished or PeerFinished("failed", latest.rounds, agreed=False, reason=str(error)))
            raise

    async def _drive(self, worker: Worker, hooks: Hooks) -> bool:
        """Run the driver and the background tasks; return whether a thread still makes local steps."""
        peer = self.peer
        config = self.peer.home.config
        addresses = peer.chartered_addresses()
        neighbors = _neighbors_of(peer)
        # A user's script may name values that must be the same at all members, such as the order of the classes.
        # Their hashes are compared before the first local steps.
        comparison = None
        if digests := same_of(peer.federation.task.task):
            comparison = SameValues(digests, peer.federation.charter, peer.transport)
            worker = ComparingWorker(worker, comparison, self._warn_of_different_values)
        driver = Driver(
            self.machine,
            peer.transport,
            addresses,
            peer.plan.charter,
            worker,
            hooks,
            neighbors,
            # If this peer's addresses differ from those in the charter, it sends them signed. The latest record wins.
            moved=address_signer(peer.federation.charter, peer.signer.identity, config.announce),
            sequence=int(time.time()),
        )
        # The attendant answers diagnostic requests, and stops the driver when the members have signed a next charter.
        attendant = None
        if not peer.is_served:
            attendant = Attendant(
                peer.home, peer.federation.charter, peer.signer, peer.transport, neighbors, driver.stop, self._note
            )
        failure: Exception | None = None
        stop_asked = trio.Event()
        serve_metrics = await self._metrics_task()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_on_signal, driver, config.stop_seconds, stop_asked)
            if serve_metrics is not None:
                nursery.start_soon(serve_metrics)

            def on_listening(bound: Sequence[str]) -> None:
                """Start the tasks that need the network. `bound` are the addresses at which the peer listens."""
                self.status.listens(tuple(bound))
                nursery.start_soon(self.status.keep)
                nursery.start_soon(self._report_missing_neighbors)
                if isinstance(peer.plan, GroupPlan):
                    nursery.start_soon(self._begin_without_dropouts, driver)
                if comparison is not None:
                    comparison.serve(end=lambda error: driver.feed(WorkFailed(error)))
                if attendant is not None:
                    attendant.start(nursery, bound, driver.hint)

            try:
                await driver.run(config.listen, on_listening)
            except Exception as error:  # noqa: BLE001 - raised below: the nursery would wrap it in an exception group
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        if attendant is not None:
            self.has_next_charter = attendant.watcher.has_next_charter and not stop_asked.is_set()
            self.absent = attendant.watcher.absent
        return driver.is_training

    def _warn_of_different_values(self, warning: str) -> None:
        add_warning(self.peer.home.run_path, warning)
        warn_script(self.peer.federation.task.task, warning)

    def _note(self, text: str) -> None:
        self.record(Note(text))

    async def _metrics_task(self) -> Callable[[], Awaitable[None]] | None:
        """Return the task that makes the metrics available, and open their port; None if the member wants none."""
        monitoring = self.peer.home.config.metrics
        if not monitoring.port:
            return None
        # `p2pfl serve` has the port for metrics itself, and reads this peer's metrics from a file.
        if self.peer.is_served:
            return self._write_metrics
        listeners = await listen(monitoring.address, monitoring.port)
        return partial(Endpoint(pages(self.metrics), monitoring.address, monitoring.names).serve, listeners)

    async def _write_metrics(self) -> None:
        """Keep the metrics in a file, from which `p2pfl serve` publishes them."""
        while True:
            write_quickly(self.peer.home.run_path / METRICS_FILE, self.metrics.render())
            await trio.sleep(METRICS_SECONDS)

    def _missing_neighbors(self) -> tuple[str, ...]:
        members = self.status.progress.members
        return tuple(name for name in self.peer.started.neighbors if members.get(name) != "reachable")

    async def _begin_without_dropouts(self, driver: Driver) -> None:
        """Stop waiting before the first round, once all neighbors that are still missing have dropped out for good."""
        await trio.sleep(DROPOUT_SECONDS)
        while self.status.progress.state in (State.STARTING, State.LINKING):
            missing = set(self._missing_neighbors())
            if missing and missing <= self.dropped_out():
                driver.feed(TimerFired(START))  # as if the time limit for the wait had passed
            await trio.sleep(DROPOUT_SECONDS)

    async def _report_missing_neighbors(self) -> None:
        """If this peer has not begun after one heartbeat interval, record for whom it waits, and how much longer."""
        plan = self.peer.plan
        await trio.sleep(plan.deadlines.heartbeat)
        progress = self.status.progress
        missing = self._missing_neighbors()
        is_alone = len(missing) == len(self.peer.started.neighbors)
        # Once some neighbor is there, the peer waits for the rest only for `gather` seconds.
        longest_wait = plan.deadlines.start if is_alone else min(plan.deadlines.start, plan.gather)
        seconds_left = longest_wait - plan.deadlines.heartbeat
        if progress.state == State.LINKING and missing and seconds_left > 0:
            self.record(Waiting(self.resumed_at, missing, needed=0, seconds=seconds_left))

    def _save_model(self, chosen: Chosen, warning: str) -> None:
        peer = self.peer
        latest = self.latest
        # A new model, because a thread may still train the trainer's.
        model = make_model(peer.federation.task.task)
        share_the_rest(peer.trainer.model, model)
        assign(model, chosen.model)
        metadata = {"charter": peer.plan.charter.hex(), "member": peer.started.member, "rounds": str(latest.rounds)}
        rounds = latest.rounds if chosen.earlier is None else chosen.earlier
        metadata["contributors"] = ",".join(self.contributors.before(rounds))
        if warning:
            metadata["warning"] = warning
        if chosen.earlier is not None:
            metadata["best_rounds"] = str(chosen.earlier)
        save_model(peer.home.run_path / MODEL_FILE, model, metadata)


def _open_checkpoints(peer: Peer, initial: Vector) -> Opened:
    """Open the state folder. It also counts what is spent of the charter's privacy budgets, if there are any."""
    member_budget = peer.federation.charter.budget
    example_budget = peer.federation.charter.example_budget
    return Checkpoints.open(
        peer.home.run_path / STATE_FOLDER,
        peer.plan.charter,
        PeerId(peer.started.peer),
        initial,
        rho=0.0 if member_budget is None else member_budget.rho,
        steps=0 if example_budget is None else example_budget.steps,
    )


def _traffic(peer: Peer) -> tuple[int, int]:
    """Return the bytes received and sent so far."""
    return peer.transport.bytes_in, peer.transport.bytes_out


def _neighbors_of(peer: Peer) -> Collection[PeerId]:
    """Return the members to which a peer keeps links from the start."""
    plan = peer.plan
    if isinstance(plan, Plan):  # Averaging over a graph: the plan has a weight for each neighbor.
        return plan.weights
    return {plan.roster[place] for place in plan.neighbors}


def _metrics_of(peer: Peer, status: StatusWriter, checkpoints: Checkpoints) -> Metrics:
    charter = peer.federation.charter
    run = peer.home.run_path
    return Metrics(
        Sources(
            member=peer.started.member,
            release=RELEASE,
            wire=VERSION,
            charter=peer.started.charter,
            others=tuple(name for name in charter.names() if name != peer.started.member),
            rounds=charter.rounds,
            parameters=peer.started.parameters,
            progress=lambda: status.progress,
            traffic=partial(_traffic, peer),
            disk=lambda: (free_bytes(run), bytes_in(run)),
            budget=charter.budget,
            rho=lambda: checkpoints.rho,
        )
    )


@contextmanager
def _private(run: Path) -> Iterator[None]:
    """Write all files so that only their owner can read them: traces and models tell something about the data."""
    with privately():
        if run.is_dir() and run.stat().st_mode & 0o077:  # Earlier releases made the folder open to other users.
            with suppress(PermissionError):  # it belongs to another user, who lets this one write there
                run.chmod(FOLDER_MODE)
        yield
