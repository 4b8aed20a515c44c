"""One run of a training peer, from its start or restart until the last round, a signal, or an error.

The *charter* is the settings of the training, which all members have signed. The protocol is a state machine without
I/O, the *machine*. This file connects it to local training and to the checkpoints in the member's run folder.

`run_charter` locks that folder, and then a `_Run` goes through three steps:

1. `begin` opens the files, and finds out from the checkpoints where the peer goes on.
2. `_take_part` runs the machine on the network; see `driving.py`.
3. `_end` chooses the model to end with, and saves it; see `final_model.py`.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
import trio

from p2pfl.core.errors import InvalidConfig, P2pflError, StoreFailed
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.trace import Event, PeerFinished, Refused
from p2pfl.core.upload_log import Checkpoint, Record
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.node.chunk_pool import reusing_chunks
from p2pfl.node.disk.checkpoint_file import MappedCheckpoint
from p2pfl.node.disk.checkpoints import Checkpoints, Opened
from p2pfl.node.disk.count_file import keep_count
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.run_files import CONTRIBUTORS_FILE, FINISHED_FILE, HISTORY_FILE, MODEL_FILE, STATE_FOLDER
from p2pfl.node.disk.seed_file import keep_seed
from p2pfl.node.disk.store import FOLDER_MODE, exclusive, privately, read_text, write_atomic
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.driver import Hooks
from p2pfl.node.jobs.training.best_average import Chosen, OwnBest
from p2pfl.node.jobs.training.contributors import Contributors
from p2pfl.node.jobs.training.driving import Ended, drive
from p2pfl.node.jobs.training.ending import NoAverage, why_no_average
from p2pfl.node.jobs.training.final_model import choose_model, save_chosen
from p2pfl.node.jobs.training.kept_split import keep_record
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.jobs.training.latest_model import LatestModel, open_history
from p2pfl.node.jobs.training.local_training import LocalTraining, pay_for_steps
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.node.jobs.training.run_metrics import metrics_of, traffic
from p2pfl.node.jobs.training.setup import Peer, TrainingMachine
from p2pfl.node.jobs.training.stop_signals import restoring_signal_handlers
from p2pfl.node.memory import mapped, return_large_blocks
from p2pfl.node.monitoring.logs import logging_to
from p2pfl.node.monitoring.status_file import STATUS_FILE, StatusWriter


def run_peer(peer: Peer) -> bool:
    """Run a peer to its end; return whether the thread for local training is still busy, as it can be after a stop."""
    return run_charter(peer).is_training


def run_charter(
    peer: Peer, watch: Callable[[Event], None] = lambda _: None, dropped_out: Callable[[], set[str]] = set
) -> Ended:
    """Run a peer until the charter's last round, until the next charter, or until a signal stops it.

    `watch` is called with each event of its trace. `dropped_out` returns the members that will never come; by default,
    an empty set.

    Raises:
        P2pflError: the run failed.
    """
    home = peer.home
    torch.set_num_threads(home.config.threads)
    return_large_blocks()  # makes the allocator give freed vectors back to the system
    # Network buffers are usually kept in a pool for reuse. With 8 or 16 bits, peers sum the changes of their models,
    # and their memory peaks while these buffers are idle. A pool would add to that peak, so it gets the size 0.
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
        run = _Run.begin(peer, files, watch)
        return trio.run(run.to_end, dropped_out)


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
        remarks: lines for the trace, on problems that were worked around while the files were opened.
        best: keeps the model that did best on this member's held-out data, in case the last one is much worse.
        recorder: writes the run's events to the trace, the status file and the log.
        untrained: the vector before any training: the initial one, with a table's statistics once they are averaged.
        finished: the machine's last event; None until it has ended.
    """

    peer: Peer
    checkpoints: Checkpoints
    machine: TrainingMachine
    latest: LatestModel
    trainer_state: bytes | None
    remarks: tuple[str, ...]
    best: OwnBest
    recorder: Recorder
    untrained: Vector
    finished: PeerFinished | None = None

    @classmethod
    def begin(cls, peer: Peer, files: ExitStack, watch: Callable[[Event], None]) -> "_Run":
        """Open the files of a run, and find out where it starts.

        After this, only the machine and `latest` hold vectors of the model's size.
        """
        run_path = peer.home.run_path
        config = peer.home.config
        initial = mapped(peer.initial.take(), run_path)  # the initial model; backed by a file, to save memory

        # Store what must stay the same after a restart: the seed, the noisy number of examples, and the held-out rows.
        remarks = keep_seed(run_path, peer.seed, config.seed)  # must precede the checkpoints; see `seed_for`
        if peer.count is not None:
            keep_count(run_path, peer.plan.charter, peer.count)
        opened = _open_checkpoints(peer, initial)
        files.callback(opened.checkpoints.close)
        keep_record(peer.data, run_path, peer.federation.charter, peer.home.data)
        trace = TraceWriter(run_path / TRACE_FILE, partial(traffic, peer), config.logging.trace_bytes)
        files.callback(trace.close)

        # Go on from the last checkpoint, if there is one.
        remarks += opened.notes
        trainer_state = opened.trainer
        if trainer_state is not None:
            remarks += peer.trainer.restore(trainer_state)
        checkpoint = Checkpoint(Round(0), initial, None) if opened.resume is None else opened.resume.checkpoint
        model = _model_at(checkpoint, peer)
        every = config.history_every  # The history keeps the model of one in so many rounds.
        history = files.enter_context(open_history(run_path / HISTORY_FILE, every, model.nbytes, checkpoint.round))
        status = StatusWriter(run_path / STATUS_FILE)
        machine = peer.machine(initial, opened.resume)
        latest = LatestModel(model, checkpoint.round, history, every)

        metrics = metrics_of(peer, status, opened.checkpoints)
        best = OwnBest(peer)
        contributors = Contributors(run_path / CONTRIBUTORS_FILE, peer.started.member)
        group_plan = peer.plan if isinstance(peer.plan, GroupPlan) else None
        rounds = RoundLog(run_path, peer.federation.charter, peer.started.member, group_plan, opened.resume)
        recorder = Recorder(peer, trace, status, metrics, contributors, rounds, watch)
        return cls(peer, opened.checkpoints, machine, latest, trainer_state, tuple(remarks), best, recorder, initial)

    async def to_end(self, dropped_out: Callable[[], set[str]]) -> Ended:
        """Run to the end, and save the model."""
        self.recorder.record_start(Round(self.latest.rounds), self.remarks)
        ended = await self._take_part(dropped_out)
        self._end(is_training=ended.is_training)
        return ended

    async def _take_part(self, dropped_out: Callable[[], set[str]]) -> Ended:
        """Connect the machine to local training and to the files, and drive it."""
        peer = self.peer
        latest = self.latest
        recorder = self.recorder
        charter = peer.federation.charter
        config = peer.home.config
        names = {PeerId(member.peer_id): member.name for member in charter.members}

        def emit(event: Event) -> None:
            """Record an event of the machine."""
            if isinstance(event, PeerFinished):
                self.finished = event  # Recorded after the model is saved, so readers of the event find the model.
            elif isinstance(event, Refused):  # The machine knows a member by its id, and people by its name.
                recorder.record(replace(event, who=names.get(PeerId(event.who), event.who)))
            else:
                recorder.record(event)

        # With differential privacy for single examples, local steps are charged to the budget before they are made.
        budget = charter.example_budget
        pay = None if budget is None else partial(pay_for_steps, budget, self.checkpoints)
        warn = partial(add_warning, peer.home.run_path)
        worker = LocalTraining(
            peer.trainer, config.evaluate_every, self.trainer_state, pay, config.threads, self.best, warn
        )

        def persist(record: Record) -> MappedCheckpoint | None:
            """Store a record that the machine needs after a restart. A checkpoint also gets the trainer's state."""
            state = worker.state_before(record.round) if isinstance(record, Checkpoint) else None
            return self.checkpoints.persist(record, state)

        def adopt(round: Round, vector: Vector, mixed: bool) -> None:
            """Take a round's result as the latest model. `mixed` says whether this peer's training went into it."""
            latest.adopt(round, peer.trainer.model_after(vector, mixed))
            if round < charter.task.all_member_rounds and (statistics := self.machine.last_average) is not None:
                self.untrained = statistics.vector.copy()

        hooks = Hooks(emit, adopt, persist, recorder.metrics.refused)
        try:
            return await drive(
                peer, self.machine, worker, hooks, recorder, first_round=Round(latest.rounds), dropped_out=dropped_out
            )
        except Exception as error:
            with suppress(StoreFailed):  # A failure to write the trace must not hide `error`.
                recorder.record(self.finished or PeerFinished("failed", latest.rounds, agreed=False, reason=str(error)))
            with suppress(P2pflError):
                if self._has_trained_average():  # for `--unfinished`
                    save_average(peer, self.machine.last_average)
            raise

    def _has_trained_average(self) -> bool:
        """Return whether this peer has adopted the average of a training round, or has caught up with one."""
        if self.recorder.rounds.has_average:
            return True
        # Settling gives an average even if nobody has trained. That is the untrained model, up to rounding.
        last = self.machine.last_average
        return last is not None and not np.allclose(last.vector, self.untrained, rtol=1e-6, atol=1e-6)

    def _end(self, *, is_training: bool) -> None:
        """Choose and save this member's model, and record the end of the run."""
        peer = self.peer
        if (finished := self.finished) is None:
            raise RuntimeError("the protocol ended without a PeerFinished event")
        is_done = finished.outcome == "done"
        if is_done:
            self.recorder.rounds.skip_to(peer.plan.rounds)
        if is_done and peer.plan.rounds and not self._has_trained_average():
            reason = why_no_average(peer.federation.charter, self.recorder.rounds.last_failure)
            self.recorder.record(replace(finished, outcome="failed", agreed=False, reason=reason))
            raise NoAverage(reason)
        if is_training:  # A thread still uses the trainer's model, so no model can be evaluated.
            chosen = Chosen(self.latest.vector, earlier=None, warnings=())
        else:
            chosen = choose_model(peer, self.latest, self.best, self.recorder, is_done=is_done)
        warning = "; ".join(filter(None, (finished.reason, *chosen.warnings)))
        save_chosen(peer, chosen, self.latest.rounds, self.recorder.contributors, warning)
        save_average(peer, self.machine.last_average)
        if is_done:
            write_atomic(peer.home.run_path / FINISHED_FILE, f"{peer.plan.charter.hex()}\n".encode())
        # `agreed` says that this member ends with the same model as the others. An earlier round's model is not that.
        has_common_model = finished.agreed and chosen.earlier is None
        self.recorder.record(replace(finished, agreed=has_common_model, reason=warning))


def _model_at(checkpoint: Checkpoint, peer: Peer) -> Vector:
    """Return the model of a checkpoint: the last average, `base`, plus the `update` of local training since then."""
    vector = checkpoint.base if checkpoint.update is None else checkpoint.base + checkpoint.update
    return peer.trainer.model_after(vector, checkpoint.mixed)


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


@contextmanager
def _private(run: Path) -> Iterator[None]:
    """Write all files so that only their owner can read them: traces and models tell something about the data."""
    with privately():
        if run.is_dir() and run.stat().st_mode & 0o077:  # Earlier releases made the folder open to other users.
            with suppress(PermissionError):  # it belongs to another user, who lets this one write there
                run.chmod(FOLDER_MODE)
        yield
