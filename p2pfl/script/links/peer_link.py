"""Connects a script to its member's peer and folder. Of several ranks, only the first has a `PeerLink`."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.tensors.raw_tensor import RawTensor, read_raw_tensors
from p2pfl.node.disk.answered_rounds import NO_ROUND, last_answered
from p2pfl.node.disk.count_file import kept_count
from p2pfl.node.disk.locks import try_process_lock
from p2pfl.node.disk.mistakes_file import add_mistake, forget_stops
from p2pfl.node.disk.own_statistics import Own, OwnStatisticsFiles, Statistics, is_judged_with_own, note_script
from p2pfl.node.disk.run_files import MODEL_FILE, SCRIPT_LOCK_FILE, STOPS_FILE
from p2pfl.node.disk.script_life import live_until_exit
from p2pfl.node.disk.script_notes import Note, Pretrained, read_note, write_note
from p2pfl.node.disk.script_stage import Stage, read_stage, write_stage
from p2pfl.node.disk.shared_values import changed_statistic, changed_text, final_evaluation, stored_totals
from p2pfl.node.disk.store import make_folder, write_quickly
from p2pfl.node.jobs.training.check_scope import needs_evaluation, scope_of
from p2pfl.node.jobs.training.result_fault import result_fault
from p2pfl.node.jobs.training.script.channel import Channel
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Hello,
    Notice,
    Refusal,
    Request,
    Start,
    Sum,
    Totals,
    Train,
    packed,
    release_fault,
    request_in,
    unpacked,
)
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.node.monitoring.status_file import progress_in
from p2pfl.script.links.callback_states import read_states, write_states
from p2pfl.script.links.end_lines import tell_of_end
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.link import Load, Move
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.peer_process import PeerProcess
from p2pfl.script.links.stored_keep import stored_keep
from p2pfl.script.links.terms import Terms, read_terms
from p2pfl.script.links.waiting import Waiting
from p2pfl.script.mistakes.saves_log import logging_saves
from p2pfl.script.mistakes.zero_statistics import check_zeros
from p2pfl.script.privacy.rules import statistics_for
from p2pfl.script.role import own_role
from p2pfl.script.warning import record_with, show

_awaiting_join: dict[Path, PeerProcess | JobPeer] = {}
"""By run folder, the peers that have summed for this process. One that it has started runs on until it has joined."""


class AnotherScript(InvalidConfig):
    """Another script holds `SCRIPT_LOCK_FILE`."""


@contextmanager
def open_link(folder: Path, job: str | None) -> Iterator[PeerLink]:
    """Yield the link of the one process that trains for a member. Afterwards stop the peer, if it was started for that.

    With the id of a `job`, the script trains for that job of a running `p2pfl serve`. With None, it trains for the
    folder's own charter, and starts a peer if none runs.

    Raises:
        InvalidConfig: the folder or the job does not fit, or another script trains for this member.
    """
    peer = PeerProcess(folder) if job is None else JobPeer(folder, job)
    run = peer.home().run_path.resolve()
    with ExitStack() as cleanup:
        _lock(run, cleanup)
        cleanup.enter_context(logging_saves(run))
        peer = _awaiting_join.pop(run, peer)
        link = PeerLink(peer)
        try:
            yield link
        finally:
            link.disconnect()
            if link.has_summed:
                _awaiting_join[run] = peer
            else:
                peer.close()


def _lock(run: Path, cleanup: ExitStack) -> None:
    make_folder(run)
    file = cleanup.enter_context((run / SCRIPT_LOCK_FILE).open("w"))
    if not try_process_lock(file.fileno(), run):
        raise AnotherScript(
            f"{run}: another script trains for this member; stop it, or under torchrun call "
            "torch.distributed.init_process_group before p2pfl.join"
        )


def _has_earlier_rounds(run: Path) -> bool:
    """Return whether a run has rounds and no `STOPS_FILE`, because it has begun under a release before 0.11.0."""
    status = None if (run / STOPS_FILE).exists() else progress_in(run)
    return status is not None and status.rounds > 0


class PeerLink:
    """The `Link` of the process that has the member's folder."""

    def __init__(self, peer: PeerProcess | JobPeer) -> None:
        self._peer = peer
        self._run = peer.home().run_path
        self._channel: Channel | None = None
        self._is_done = False
        self._has_connected = False
        self._waiting = Waiting(peer)
        self._has_told_of_end = False
        self._statistics: OwnStatisticsFiles | None = None
        self.has_summed = False
        record_with(partial(add_mistake, self._run.absolute()))

    def terms(self) -> Terms:
        """Return the current terms, which change if the members sign a new charter.

        Raises:
            InvalidConfig: the charter or its initial model cannot be read.
        """
        if isinstance(self._peer, JobPeer) and self._peer.survey:
            return Terms("", "", {}, [], survey_text=self._peer.survey.model_dump_json(), person=self._peer.person)
        is_continued = isinstance(self._peer, JobPeer) and self._peer.is_continued
        home = self._peer.home()
        terms = read_terms(home.charter_path)
        hides_count = terms.charter.is_private_script and terms.charter.hides_examples
        count = kept_count(home.run_path, terms.charter.hash()) if hides_count else None
        return replace(terms, is_continued=is_continued, noisy_count=count)

    def secure_sum(self, values: Values) -> Values:
        """See `Link.secure_sum`.

        Raises:
            InvalidConfig: the values are not those of the job's list, or have changed.
            RoundFailed: a member is missing.
        """
        if isinstance(self._peer, JobPeer) and self._peer.survey:
            forget_stops(self._run)
            self._peer.send_to_survey(values)
            return {}
        charter = self.terms().charter
        values = statistics_for(charter, values)  # The peer may take long to come.
        check_zeros(charter, values, self._run if own_role() is None else None)
        totals = self._ask_for_totals(values) or self._stored_totals(values)
        for warning in totals.warnings:
            show(warning, "p2pfl.secure_sum")
        self.has_summed = True
        return totals.values

    def _ask_for_totals(self, values: Values) -> Totals | None:
        """Return None if the peer has completed all rounds."""
        while (channel := self._peer.connect()) is not None:
            with closing(channel), suppress(OSError):  # `serve` starts a failed peer again.
                channel.send(packed(Sum(values)))
                return unpacked(Totals, self._receive(channel, "p2pfl.secure_sum"))
        return None

    def _stored_totals(self, values: Values) -> Totals:
        totals = stored_totals(self._run)
        if totals is None:
            raise InvalidConfig(f"{self._run}: the finished job's totals are gone; ask another member for its export")
        changed = changed_statistic(self._run, values)
        return Totals(dict(totals), [] if changed is None else [changed_text(changed)])

    def outcome(self) -> Outcome:
        """See `Link.outcome`."""
        if not self._is_done:
            return Outcome()
        run = self._peer.home().run_path
        charter = self.terms().charter
        scope = scope_of(run, is_evaluation=charter.is_evaluation)
        return Outcome(result_fault(run, charter), needs_evaluation(run), scope.line, last_answered(run) != NO_ROUND)

    def final_metrics(self) -> Values:
        """See `Link.final_metrics`."""
        final = final_evaluation(self._peer.home().run_path)
        return {} if final is None else dict(final.results)

    def connect(self) -> bool:
        """Connect to the peer. Return False if it has completed all rounds."""
        if isinstance(self._peer, JobPeer):
            live_until_exit(self._run.parent)
        self._channel = self._peer.connect()
        if self._channel is not None:  # More rounds follow, and so another end.
            self._has_told_of_end = False
        self._run = self._peer.home().run_path  # A new charter has another.
        self._is_done = self._channel is None
        self._statistics = None
        if not self._has_connected:  # A trainer's callback connects again after the result has been judged.
            forget_stops(self._run)
        self._has_connected = True
        record_with(partial(add_mistake, self._run.absolute()))
        return self._channel is not None

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        """See `Link.exchange`."""
        if self._channel is None:
            return None
        constants = {}
        if isinstance(answer, Hello):
            if _has_earlier_rounds(self._run) and self.terms().charter.is_private_script:
                answer = replace(answer, same={})  # It was approved with the promise that these hashes stay here.
            else:
                write_quickly(self._run / STOPS_FILE, b"")
            constants = {name: raw for name, raw in self._constants().items() if name not in answer.tensors}
            answer = replace(answer, constants=list(constants))
        try:
            self._channel.send(packed(answer))
            received = self._receive(self._channel)
        except OSError:
            return None
        request = request_in(received)
        if isinstance(answer, Hello):  # The peer has admitted the script.
            note_script(self._run, evaluates_own=answer.own_statistics)
        if isinstance(request, Train):
            write_stage(self._run, Stage.TRAINING)
        request.tensors = {**constants, **request.tensors}
        load(request.tensors)
        return request

    def load_start(self, request: Train, move: Move) -> None:
        """See `Link.load_start`. If the peer has ended, the next `exchange` tells."""
        if self._channel is not None:
            with suppress(OSError):
                request.start = unpacked(Start, self._receive(self._channel)).tensors
        move(request.tensors, request.start or {})

    def begin_repeat(self) -> bool:
        """See `Resumable.begin_repeat`."""
        if read_stage(self._run) is Stage.ENDED:
            return False
        write_stage(self._run, Stage.REPEATING)
        return True

    def stored_keep(self) -> bytes:
        """See `Resumable.stored_keep`."""
        return stored_keep(self._run)

    def note_end(self) -> None:
        """See `Resumable.note_end`."""
        write_stage(self._run, Stage.ENDED)

    def store_callbacks(self, states: bytes) -> None:
        """See `KeepsCallbacks.store_callbacks`."""
        write_states(self._run, states)

    def stored_callbacks(self) -> bytes:
        """See `KeepsCallbacks.stored_callbacks`."""
        return read_states(self._run)

    def store_note(self, note: Note) -> None:
        """See `KeepsNotes.store_note`."""
        # Nobody compares a script that joins after the end, so its configuration may be that of another model.
        is_late = isinstance(note, Pretrained) and read_stage(self._run) is Stage.ENDED
        if not (is_late and read_note(self._run, Pretrained)):
            write_note(self._run, note)

    def store_statistics(self, own: Statistics, rounds: int) -> None:
        """See `KeepsStatistics.store_statistics`."""
        if own:
            self._statistics_files().store(Own(own, rounds))

    def own_statistics(self, sample: Statistics, rounds: int | None) -> Statistics:
        """See `KeepsStatistics.own_statistics`."""
        return self._statistics_files().pair_with(sample, rounds).statistics

    def uses_own_statistics(self, *, choice: bool | None) -> bool:
        """See `KeepsStatistics.uses_own_statistics`."""
        if choice is None:
            return is_judged_with_own(self._run)
        note_script(self._run, evaluates_own=choice)
        return choice

    def _statistics_files(self) -> OwnStatisticsFiles:
        if self._statistics is None:
            self._statistics = OwnStatisticsFiles(self._run, self.terms().charter.training)
            for path in self._statistics.remove_damaged():
                show(f"{path} was damaged, and is removed; another round's own statistics of batch norm stand in")
        return self._statistics

    def _constants(self) -> dict[str, RawTensor]:
        """Return the tensors that stay in the initial model's file. The peer neither sends nor saves them."""
        initial = self.initial_model()
        return {name: initial[name] for name in self.terms().constants if name in initial}

    def _receive(self, channel: Channel, caller: str = "p2pfl.join") -> dict[str, Any]:
        """Return the peer's next message or raise its refusal, and show the notices before it."""
        while True:
            self._waiting.tell_until_message(channel, self._run, caller, is_for_sum=self._channel is None)
            received = channel.receive()
            if fault := release_fault(received):
                raise InvalidConfig(f"{caller}: {fault}")
            if "refusal" in received:
                refusal = unpacked(Refusal, received)
                raise RoundFailed(refusal.refusal) if refusal.of_update else InvalidConfig(refusal.refusal)
            if "notice" not in received:
                return received
            show(unpacked(Notice, received).notice)

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        """Load the model with which the peer has ended, show the peer's warning about it, and return it.

        Raises:
            InvalidConfig: its file cannot be read.
        """
        run = self._peer.home().run_path
        path = run / MODEL_FILE
        try:
            tensors = self._constants() | read_raw_tensors(path)
        except (OSError, SafetensorError) as error:
            raise InvalidConfig(
                f"{path}: cannot read the last average; p2pfl status says what became of the run"
            ) from error
        load(tensors)
        if read_stage(run) is Stage.TRAINING:
            write_stage(run, Stage.SAVING)
        if not self._has_told_of_end:  # A trainer's callback loads the last average again when the trainer ends.
            self._has_told_of_end = True
            tell_of_end(self._peer, run, self.terms().charter.training)
        return tensors

    def initial_model(self) -> Mapping[str, RawTensor]:
        """Return the charter's initial model. Its file is mapped, and so takes no memory."""
        return read_raw_tensors(Path(self.terms().initial))

    def disconnect(self) -> None:
        """End the connection, if there is one."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None
