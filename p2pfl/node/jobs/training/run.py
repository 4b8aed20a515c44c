"""One run of a training peer, from its start or restart until the last round, a signal, or an error.

Under the lock of the run folder, `_Run` resumes from the checkpoints, drives the machine, and judges and saves the
final model. `LocalTraining` runs in a worker thread: it evaluates, pays the privacy budget, and makes the local steps.
"""

import math
import os
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
import torch
import trio

from p2pfl.core.algorithm_traits import TRAITS, Traits
from p2pfl.core.charter import Charter
from p2pfl.core.cut_off import CutOff
from p2pfl.core.errors import InvalidConfig, P2pflError, StoreFailed
from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.moved import Moved
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.trace import Bounded, Bounding, Evaluated, Event, Note, PeerFinished, Refused
from p2pfl.core.upload_log import Checkpoint, Record, Resume, Stepped
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.learning.task import make_model
from p2pfl.learning.tensors.tensor_codec import Encoding
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import assign, save_model, share_the_rest
from p2pfl.node.chunk_pool import reusing_chunks
from p2pfl.node.core_pool import using_cores
from p2pfl.node.disk.checkpoint_file import MappedCheckpoint
from p2pfl.node.disk.checkpoints import Checkpoints, Opened
from p2pfl.node.disk.count_file import keep_count
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.noise_journal import NoiseJournal
from p2pfl.node.disk.person_file import keep_person
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.run_files import CONTRIBUTORS_FILE, FINISHED_FILE, HISTORY_FILE, MODEL_FILE, STATE_FOLDER
from p2pfl.node.disk.seed_file import keep_seed
from p2pfl.node.disk.store import FOLDER_MODE, exclusive, privately, read_text, write_atomic
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.disk.training_starts import Starts
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.driver import Hooks
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.contributors import Contributors
from p2pfl.node.jobs.training.driving import Ended, drive, neighbors_of, restoring_signal_handlers
from p2pfl.node.jobs.training.ending import NoAverage, why_no_average
from p2pfl.node.jobs.training.global_models import holds_global
from p2pfl.node.jobs.training.kept_split import keep_record
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.result_fault import note_cut_off
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.node.jobs.training.run_metrics import metrics_of, traffic
from p2pfl.node.jobs.training.script.account import SPENT
from p2pfl.node.jobs.training.script.checks import ScriptChecks
from p2pfl.node.jobs.training.script.evaluation_interval import evaluation_interval
from p2pfl.node.jobs.training.script.steps import before_steps, kept_file_of, metrics_after, note_start
from p2pfl.node.jobs.training.script.task import link_of, saved_names
from p2pfl.node.jobs.training.setup import Peer, TrainingMachine
from p2pfl.node.jobs.training.shared_metrics import SharedMetrics
from p2pfl.node.memory import keeping_blocks, mapped, return_large_blocks
from p2pfl.node.monitoring.logs import logging_to
from p2pfl.node.monitoring.status_file import STATUS_FILE, StatusWriter
from p2pfl.node.worker_threads import THREADS

SETTLED = "this result was settled without secure aggregation, so neighbors have seen this member's last average"
BEFORE_RUN = -1
"""The `after_round` of the state that the run began with."""


def run_peer(peer: Peer) -> bool:
    """Run a peer to its end; return whether the thread for local training is still busy, as it can be after a stop."""
    return run_charter(peer).is_training


def run_charter(
    peer: Peer,
    watch: Callable[[Event], None] = lambda _: None,
    dropped_out: Callable[[], set[str]] = set,
    starts: Starts | None = None,
) -> Ended:
    """Run a peer until the charter's last round, until the next charter, or until a signal stops it.

    `watch` is called with each event of its trace. `dropped_out` returns the members that will never come; by default,
    an empty set. `starts` are those of a job; by default, those of the charter's own training.

    Raises:
        P2pflError: the run failed.
    """
    home = peer.home
    torch.set_num_threads(home.config.threads)
    return_large_blocks()  # makes the allocator give freed vectors back to the system
    with (
        _private(home.run_path),
        restoring_signal_handlers(),
        exclusive(home.run_path, RUNNING),
        logging_to(home.config.logging, home.path),
        ExitStack() as files,
    ):
        charter = peer.federation.charter
        starts = starts or Starts.of_own_training(home, charter)
        with starts.beginning(home.run_path, charter, has_persons=peer.has_persons):
            _verify_unfinished(home.run_path / FINISHED_FILE, charter)
            run = _Run.begin(peer, files, watch, NoiseJournal(starts.home, starts.training))
        return trio.run(run.to_end, dropped_out)


def _verify_unfinished(path: Path, charter: Charter) -> None:
    if path.exists() and read_text(path, "what this peer has finished").strip() == charter.hash().hex():
        # With noise, a second training would spend the charter's epsilon again.
        anew = ", or remove this folder to take part anew" if charter.privacy is None else ""
        raise InvalidConfig(
            f"{path}: this peer has completed all rounds of this charter; its model is {MODEL_FILE} beside it. "
            f"Agree on a new charter to train on{anew}"
        )


class _LatestModel:
    """Keeps the latest model in memory, and writes a copy to the history file every few rounds.

    The copies are raw little-endian float32. For rounds in which the peer adopted nothing, the file repeats the model
    that it had then.

    Args:
        vector: the current model, float32 [parameters].
        rounds: the number of rounds before it.
        history: the history file from `_open_history`; None to write none.
        every: the number of rounds between two copies.
    """

    def __init__(self, vector: Vector, rounds: int, history: BinaryIO | None, every: int) -> None:
        self.vector = vector
        self.rounds = rounds
        self._history = history
        self._every = every
        self._copies = 0 if history is None else history.tell() // vector.nbytes
        self._write_copies()

    def adopt(self, round: Round, vector: Vector) -> None:
        """Replace the model by the one after `round`.

        Raises:
            StoreFailed: the history file cannot be written.
        """
        # First the copies for the rounds in which the peer adopted nothing, which get the model that it had.
        self.rounds = round
        self._write_copies()
        self.vector, self.rounds = vector, round + 1
        self._write_copies()

    def _write_copies(self) -> None:
        """Write the copies that are due up to now."""
        if self._history is None:
            return
        try:
            while self._copies * self._every <= self.rounds:
                self._history.write(self.vector.astype("<f4", copy=False).data)
                self._copies += 1
            self._history.flush()
        except OSError as error:
            raise StoreFailed(f"{self._history.name}: cannot be written: {error.strerror}; make room") from error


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
            None in an evaluation job.
        shared: evaluates averages with the other members; None unless the charter shares metrics.
        recorder: writes the run's events to the trace, the status file and the log.
        untrained: the vector before any training: the initial one, with a table's statistics once they are averaged.
        global_after: each number of rounds after which this peer has had a global model in this run.
        finished: the machine's last event; None until it has ended.
    """

    peer: Peer
    checkpoints: Checkpoints
    machine: TrainingMachine
    latest: _LatestModel
    trainer_state: bytes | None
    remarks: tuple[str, ...]
    best: OwnBest | None
    shared: SharedMetrics | None
    recorder: Recorder
    untrained: Vector
    global_after: set[int]
    finished: PeerFinished | None = None

    @classmethod
    def begin(
        cls, peer: Peer, files: ExitStack, watch: Callable[[Event], None], journal: NoiseJournal | None = None
    ) -> _Run:
        """Open the files of a run, and find out where it starts.

        After this, only the machine and `latest` hold vectors of the model's size.
        """
        run_path = peer.home.run_path
        config = peer.home.config
        initial = mapped(peer.initial.take(), run_path)  # the initial model; backed by a file, to save memory

        # Store what must stay the same after a restart: the seed, the unit, its noisy count, and the held-out rows.
        remarks = keep_seed(run_path, peer.seed, config.seed)  # must precede the checkpoints; see `seed_for`
        keep_person(peer.home, peer.federation.charter, has_persons=peer.has_persons)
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
        vector = checkpoint.vector()
        model = peer.trainer.model_after(vector, checkpoint.mixed)
        if checkpoint.mixed:
            peer.trainer.note_stored_average(vector)
        training = peer.federation.charter.training
        if warning := _lost_correction(training, opened.resume, logs_uploads=isinstance(peer.plan, GroupPlan)):
            remarks.append(warning)
            add_warning(run_path, warning)
        join = peer.federation.charter.join_round
        if join is not None and checkpoint.released >= join and not checkpoint.mixed:  # The trainer's state is older.
            peer.trainer.note_late_average(checkpoint.released, checkpoint.base)
        every = config.history_every  # The history keeps the model of one in so many rounds.
        history = files.enter_context(_open_history(run_path / HISTORY_FILE, every, model.nbytes, checkpoint.round))
        status = StatusWriter(run_path / STATUS_FILE)
        shared = SharedMetrics(peer, journal) if peer.federation.charter.shared_metrics else None
        if shared is not None:
            peer = replace(peer, sharing=shared.sharing())
        machine = peer.machine(initial, opened.resume)
        latest = _LatestModel(model, checkpoint.round, history, every)

        metrics = metrics_of(peer, status, opened.checkpoints)
        best = None if peer.federation.charter.is_evaluation else OwnBest(peer)
        contributors = Contributors(run_path / CONTRIBUTORS_FILE, peer.started.member)
        group_plan = peer.plan if isinstance(peer.plan, GroupPlan) else None
        rounds = RoundLog(run_path, peer.federation.charter, peer.started.member, group_plan, opened.resume)
        recorder = Recorder(peer, trace, status, metrics, contributors, rounds, watch)
        run = cls(
            peer,
            opened.checkpoints,
            machine,
            latest,
            trainer_state,
            tuple(remarks),
            best,
            shared,
            recorder,
            initial,
            global_after=set(),
        )
        run._note_if_global(checkpoint.round, vector, mixed=checkpoint.mixed)
        return run

    def _note_if_global(self, rounds: int, vector: Vector, *, mixed: bool) -> None:
        if holds_global(self.peer.plan, rounds, vector, self.machine.last_average, mixed=mixed):
            self.global_after.add(rounds)

    async def to_end(self, dropped_out: Callable[[], set[str]]) -> Ended:
        """Run to the end, and save the model."""
        self.recorder.record_start(Round(self.latest.rounds), self.remarks)
        # Large buffers are kept in a pool, until saving the model needs their memory. With 8 or 16 bits, peers sum the
        # changes of their models, and their memory peaks while these buffers are idle, so they get the smallest pool.
        sums_changes = self.peer.federation.charter.averaging.bits in (8, 16)
        with reusing_chunks(0 if sums_changes else self.peer.initial.size), using_cores(THREADS):
            ended = await self._take_part(dropped_out)
        if self.shared is not None and self.shared.close():
            ended = ended._replace(is_training=True)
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
        link = link_of(peer.federation.task.task)
        checks = None if link is None else ScriptChecks(peer, link, neighbors_of(peer), recorder.record_text)

        def emit(event: Event) -> None:
            """Record an event of the machine."""
            if checks is not None:
                checks.note_event(event)
            self._note_shared(event)
            if isinstance(event, PeerFinished):
                self.finished = event  # Recorded after the model is saved, so readers of the event find the model.
            elif isinstance(event, Refused):  # The machine knows a member by its id, and people by its name.
                recorder.record(replace(event, who=names.get(PeerId(event.who), event.who)))
            else:
                recorder.record(event)

        # With differential privacy for single examples, local steps are charged to the budget before they are made.
        budget = charter.example_budget
        pay = None if budget is None else partial(pay_for_steps, budget, self.checkpoints)
        if pay is not None and link is not None and link.account is not None:
            link.account.open(peer.count, pay)
            pay = None  # A script's round can take several requests, and the account pays for each.
        warn = partial(add_warning, peer.home.run_path)
        interval = 1 if link is None else evaluation_interval(charter, link.hello.total_steps)
        peer.trainer.watch_starts(self.checkpoints.store_ahead)
        worker = LocalTraining(
            peer.trainer,
            config.evaluate_every or interval,
            self.trainer_state,
            pay,
            config.threads,
            self.best,
            warn,
            checks,
            self.global_after,
            traits=charter.training.traits,
            join_round=charter.join_round,
            members_with_me=recorder.rounds.members_with_me,
            note_cut_off=partial(note_cut_off, peer.home.run_path),
        )
        self.trainer_state = None  # It can be as large as the model, and the worker frees it after its first rounds.

        def adopt(round: Round, vector: Vector, mixed: bool) -> None:
            """Take a round's result as the latest model. `mixed` says whether this peer's training went into it."""
            last = None if mixed else self.machine.last_average
            if last is not None and last.rounds == round + 1 < charter.rounds:
                peer.trainer.note_late_average(round, last.vector)
            self._note_if_global(round + 1, vector, mixed=mixed)
            latest.adopt(round, peer.trainer.model_after(vector, mixed))
            if checks is not None and mixed:
                checks.note_average(round, vector)
            if round < charter.task.all_member_rounds and (statistics := self.machine.last_average) is not None:
                self.untrained = statistics.vector.copy()

        hooks = Hooks(emit, adopt, partial(worker.persist, self.checkpoints), recorder.metrics.refused)
        try:
            return await drive(
                peer,
                self.machine,
                worker,
                hooks,
                recorder,
                first_round=Round(latest.rounds),
                dropped_out=dropped_out,
                checks=checks,
            )
        except Exception as error:
            with suppress(StoreFailed):  # A failure to write the trace must not hide `error`.
                recorder.record(self.finished or PeerFinished("failed", latest.rounds, agreed=False, reason=str(error)))
            with suppress(P2pflError):
                if self._has_trained_average():  # for `--unfinished`
                    save_average(peer, self.machine.last_average)
            raise

    def _note_shared(self, event: Event) -> None:
        if self.shared is not None:
            self.shared.note(event)
            if (own := self.shared.last_own_metrics(event)) is not None:
                self.recorder.record(own)

    def _has_trained_average(self) -> bool:
        """Return whether this peer has adopted the average of a training round, or has caught up with one."""
        if self.recorder.rounds.has_average:
            return True
        # Settling gives an average even if nobody has trained. That is the untrained model, up to rounding.
        last = self.machine.last_average
        return last is not None and not np.allclose(last.vector, self.untrained, rtol=1e-6, atol=1e-6)

    def _end(self, *, is_training: bool) -> None:
        """Judge and save this member's model, and record the end of the run."""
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
        if is_done and self.shared is not None:
            evaluated = self.shared.evaluated_model(self._final_average())
            self.latest.vector = self.latest.vector if evaluated is None else evaluated
        warnings: tuple[str, ...] = (finished.reason,)
        if not is_training:  # Otherwise a thread still uses the trainer's model, so no model can be evaluated.
            has_result = finished.agreed or max(self.global_after, default=0) >= peer.plan.rounds
            warnings += self._judge(is_done=is_done and has_result)
        elif is_done:  # An earlier model's metrics must not pass for those of the result.
            self.recorder.record(Evaluated(self.latest.rounds, {}))
        if self._has_settled_unmasked():
            add_warning(peer.home.run_path, SETTLED)
        if is_done and self.shared is not None:
            warnings += self.shared.end(self._final_average(), self.latest.vector)
        warning = "; ".join(filter(None, warnings))
        self._save_model(warning)
        save_average(peer, self.machine.last_average)
        if is_done:
            write_atomic(peer.home.run_path / FINISHED_FILE, f"{peer.plan.charter.hex()}\n".encode())
        self.recorder.record(replace(finished, reason=warning))

    def _has_settled_unmasked(self) -> bool:
        """Return whether a job with secure aggregation has ended by settling on its graph."""
        plan = self.peer.plan
        last = self.machine.last_average
        may_settle = isinstance(plan, GroupPlan) and not plan.is_group(plan.rounds)
        return may_settle and last is not None and last.rounds > plan.rounds > 0

    def _final_average(self) -> Vector:
        last = self.machine.last_average
        return self.untrained if last is None else last.vector

    def _judge(self, *, is_done: bool) -> tuple[str, ...]:
        """Record the last model's metrics, and return warnings about it. `is_done` says whether it is the result."""
        best = self.best
        if best is not None:
            best.measure_stored()  # First, since `evaluate=` may be where a script saves.
            has_monitor = self.peer.federation.charter.training.monitor is not None
            if has_monitor and self.shared is not None and (measured := self.shared.last_measured()):
                best.see(*measured)  # No round has begun with the last average, and the result may be another.
        metrics = metrics_after(self.latest.rounds, self.peer.trainer, self.latest.vector)
        self.recorder.record(Evaluated(self.latest.rounds, metrics))
        return () if best is None else best.check(self.latest.vector, metrics, is_done=is_done)

    def _save_model(self, warning: str) -> None:
        """Write the last model into the run folder. `warning` may be empty."""
        # A new model, because a thread may still train the trainer's.
        model = make_model(self.peer.federation.task.task)
        share_the_rest(self.peer.trainer.model, model)
        assign(model, self.latest.vector)
        rounds = self.latest.rounds
        metadata = {"charter": self.peer.plan.charter.hex(), "member": self.peer.started.member, "rounds": str(rounds)}
        metadata["contributors"] = ",".join(self.recorder.contributors.before(rounds))
        if warning:
            metadata["warning"] = warning
        save_model(
            self.peer.home.run_path / MODEL_FILE,
            model,
            metadata,
            only=saved_names(self.peer.federation.task.task, model),
        )


def _lost_correction(training: TrainingTerms, resume: Resume | None, *, logs_uploads: bool) -> str:
    """Return a warning if a sum may have a tracker of this peer that its checkpoint lacks, and the error would stay."""
    traits = training.traits
    keeps_errors = traits.vectors > 1 and not traits.is_own and not (training.options or {}).get("decay")
    if not keeps_errors or resume is None or resume.checkpoint.round >= training.rounds - 1:
        return ""
    if logs_uploads and resume.above < resume.checkpoint.round:
        return ""
    return (
        "this peer has restarted; if the others averaged an update that it had not stored, the corrections of "
        f"{training.algorithm} bias all later rounds; check the loss, or repeat the job with "
        "--set training.options.decay=0.1"
    )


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


@contextmanager
def _open_history(path: Path, every: int, size: int, rounds: int) -> Iterator[BinaryIO | None]:
    """Open a history file for appending, and remove the copies of rounds that will be repeated.

    Args:
        path: the file.
        every: the number of rounds between two copies; 0 for no file, which yields None.
        size: the size of a copy in bytes.
        rounds: the number of rounds that the peer resumes after.
    """
    if not every:
        yield None
        return
    kept_copies = math.ceil(rounds / every) if path.exists() else 0
    if kept_copies and path.stat().st_size >= kept_copies * size:
        with path.open("r+b") as file:
            file.truncate(kept_copies * size)
            file.seek(0, os.SEEK_END)
            yield file
        return
    path.unlink(missing_ok=True)  # a new file: another program may still read the one of the previous run
    with path.open("wb") as file:
        yield file


class _Snapshot(NamedTuple):
    """The trainer's state after a round.

    Attributes:
        after_round: that round.
        fetch: returns the state's bytes. It waits for the copy from a GPU, which runs while the peers average.
        kept: returns the file that these bytes refer to. It waits for the script to send that.
    """

    after_round: int
    fetch: Callable[[], bytes | None]
    kept: Callable[[], KeptFile | None]


class LocalTraining:
    """The `p2pfl.node.worker_threads.Worker` of a peer.

    Args:
        trainer: makes the local steps.
        evaluate_every: the number of rounds between two evaluations.
        state: the trainer's state from the checkpoint that the peer resumed from.
        pay: charges the privacy budget for a round's steps before they are made, and returns whether the budget allowed
            them; see `pay_for_steps`. None without noise in the gradients, and for a script.
        threads: the number of torch's threads. Set in each call, because torch and its libraries keep the number per
            calling thread.
        best: keeps the best global model so far. It sees each evaluated one, and the one before the last round.
        warn: is given the trainer's notes, which the operator should also see beside the result.
        checks: see each update, if a script makes the steps.
        global_after: the numbers of rounds after which the model is global. The caller adds to it as rounds end.
        traits: those of the algorithm.
        join_round: see `Charter.join_round`.
        members_with_me: see `RoundLog.members_with_me`.
        note_cut_off: is told of a weight that secure aggregation cuts off.
    """

    def __init__(
        self,
        trainer: Trainer,
        evaluate_every: int,
        state: bytes | None = None,
        pay: Callable[[Round], bool] | None = None,
        threads: int = 1,
        best: OwnBest | None = None,
        warn: Callable[[str], None] = lambda _: None,
        checks: ScriptChecks | None = None,
        global_after: Container[int] = (0,),
        traits: Traits = TRAITS["d-psgd"],
        join_round: int | None = None,
        members_with_me: Callable[[int], int] = lambda _: 0,
        note_cut_off: Callable[[CutOff], None] = lambda _: None,
    ) -> None:
        self._note_cut_off = note_cut_off
        self._members_with_me = members_with_me
        self._global_after = global_after
        self._traits = traits
        self._join_round = join_round
        self._threads = threads
        self._best = best
        self._snapshots: tuple[_Snapshot, ...] = (_Snapshot(BEFORE_RUN, lambda: state, kept_file_of(trainer)),)
        """The trainer's states after the last two rounds with training, the older one first."""
        self._trainer = trainer
        self._evaluate_every = evaluate_every
        self._pay = pay
        self._warn = warn
        self._checks = checks
        self._reported_spent = False
        self._stored_round = BEFORE_RUN

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        """Make a round's local steps; see `p2pfl.node.worker_threads.Worker`.

        Args:
            round: the round.
            vector: the model to start from.
            seconds: the time after which no further step begins.
            mixed: whether the last averaging succeeded, so that `vector` includes this peer's last update.
        """
        torch.set_num_threads(self._threads)
        with keeping_blocks():  # The allocator reuses freed memory, which makes steps faster.
            return self._train(round, vector, seconds, mixed)

    def _train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        if self._snapshots[-1].after_round < self._stored_round:  # No later checkpoint needs the older snapshot.
            self._snapshots = self._snapshots[-1:]
        members = self._members_with_me(round - 1)
        events: list[Event] = []
        before_steps(self._trainer, lambda: events.extend(self._evaluate(round, vector)), self._traits)
        if self._pay is not None and not self._pay(round):
            if not self._reported_spent:
                events.append(Note(SPENT))
            self._reported_spent = True
            return Trained(round, vector.copy(), loss=None, steps=0, moved=Moved.NOTHING), events
        note_start(
            self._trainer,
            round,
            is_global=round in self._global_after,
            mixed=mixed,
            traits=self._traits,
            join_round=self._join_round,
        )
        trained = self._trainer.train(
            vector, round, seconds, mixed, members=members, has_average=round in self._global_after
        )
        if self._checks is not None:
            self._checks.note_update(round, vector, trained)
        if trained.clipped:
            events.append(Bounded(round, Bounding.UPDATE))
        if trained.note:
            events.append(Note(trained.note))
            self._warn(trained.note)
            if (cut_off := self._trainer.cut_off) is not None:
                self._note_cut_off(cut_off)
        self._take_snapshot(round)
        # The loss is computed without noise, so it is not reported if the gradients have noise.
        loss = trained.loss if self._pay is None and not math.isnan(trained.loss) else None
        result = Trained(
            round, trained.vector, loss, trained.steps, trained.ended_in, trained.reach, trained.moved,
            trained.drops_kept,
        )  # fmt: skip
        return result, events

    def _take_snapshot(self, round: Round) -> None:
        """Begin to copy the trainer's state after this round, and keep the previous one if a checkpoint needs it."""
        previous = self._snapshots[-1]
        if isinstance(previous.fetch, Encoding):
            previous.fetch.finish()  # This frees its buffer for the GPU, before the next copy begins.
        snapshot = _Snapshot(round, self._trainer.begin_state(), kept_file_of(self._trainer))
        # One assignment, because `state_before` runs in another thread.
        self._snapshots = (previous, snapshot) if self._stored_round < round else (snapshot,)

    def _evaluate(self, round: Round, vector: Vector) -> list[Event]:
        """Evaluate the average before a round, and show it to `best`, if either is due; return events for the trace."""
        is_due = round % self._evaluate_every == 0
        best = self._best if round in self._global_after else None
        best_needs_it = best is not None and round == best.last_round
        if not is_due and not best_needs_it:
            return []
        # The average before any outer step: shared metrics and the job's result are of that model, too.
        model = self._trainer.model_after(vector, mixed=False)
        metrics = metrics_after(round, self._trainer, model)
        if best is not None:
            best.see(round, model, metrics)
        return [Evaluated(round, metrics)] if is_due else []

    def persist(self, checkpoints: Checkpoints, record: Record) -> MappedCheckpoint | None:
        """Store a record that the machine needs after a restart. A checkpoint also gets the trainer's state."""
        if not isinstance(record, Checkpoint):
            return checkpoints.persist(record)
        if self._best is not None:  # After this checkpoint, a restart would no longer come by that model.
            self._best.finish_storing()
        state = self.state_before(record.round)
        self._stored_round = record.round
        content = state.fetch.finish() if isinstance(state.fetch, Encoding) else state.fetch()
        return checkpoints.persist(record, content, state.kept())

    def state_before(self, round: int) -> _Snapshot:
        """Return the trainer's state at the start of `round`, for a checkpoint that is written while it runs."""
        snapshots = self._snapshots
        for snapshot in reversed(snapshots):
            if snapshot.after_round < round:
                return snapshot
        return snapshots[0]  # The state before so early a round is no longer kept, and this one is the closest.


def pay_for_steps(budget: ExampleBudget, checkpoints: Checkpoints, round: Round) -> bool:
    """Record a round's local steps in the upload log, if the privacy budget allows them; return whether it does.

    Called before the steps are made, so that a crash cannot leave steps that were not counted.

    Raises:
        StoreFailed: the upload log cannot be written.
    """
    if not budget.allows(checkpoints.steps + budget.steps):
        return False
    checkpoints.persist(Stepped(round, budget.steps))
    return True
