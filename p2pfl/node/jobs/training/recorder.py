"""Passes each event of a training peer to the trace, the status file, the metrics and the logs."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pfl.core.ids import Round
from p2pfl.core.trace import (
    Bounded,
    Bounding,
    Event,
    IdleNote,
    Note,
    PeerFinished,
    RoundEnded,
    SuspensionNote,
    WarningNote,
)
from p2pfl.gossip.group.events import JOINS_AGAIN
from p2pfl.learning.vector import notes
from p2pfl.node.charter.weighting import weight_warnings
from p2pfl.node.disk.tracefile import TraceWriter
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.jobs.forwarders import with_paths
from p2pfl.node.jobs.training.contributors import Contributors
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.node.jobs.training.script.steps import note_round
from p2pfl.node.jobs.training.script.task import warn_script
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.logs import log_event
from p2pfl.node.monitoring.metrics import Metrics
from p2pfl.node.monitoring.status_file import StatusWriter
from p2pfl.tables.notes import Note as TableNote

SCRIPT_WARNINGS = {
    Bounding.AVERAGE: (
        "an average was beyond this member's norm bound, and was moved back, so the model may end untrained; if this "
        'member trains far less than the others, set averaging.bounds = "agreed"; else one may be malicious, for '
        "example with a negative running variance"
    ),
    Bounding.EXCEEDED: (
        "an average was beyond this member's norm bound, which only warns, and was adopted unchanged; that is normal "
        "if others have far more or different data; else one may be malicious, so check the model on held-out data"
    ),
}
"""They name no round, so that Python shows each once."""


@dataclass
class Recorder:
    """Records the events of one run.

    Attributes:
        peer: the peer that runs.
        trace: the trace file.
        status: the status file.
        metrics: the values for monitoring.
        contributors: records which members' updates have gone into the model.
        rounds: logs who took part in each round.
        watch: is also called with each event.
    """

    peer: Peer
    trace: TraceWriter
    status: StatusWriter
    metrics: Metrics
    contributors: Contributors
    rounds: RoundLog
    watch: Callable[[Event], None]

    def record(self, event: Event) -> None:
        """Add an event to the trace and the log, and update the status file and the metrics.

        Raises:
            StoreFailed: the trace cannot be written.
        """
        if isinstance(event, SuspensionNote):
            event = with_paths(event, self.peer.home.path, self.peer.federation.charter)
        self.trace.write(event)
        self.status.note(event)
        self.metrics.note(event, time.time())
        log_event(event)
        self.rounds.note(event)
        if isinstance(event, RoundEnded):
            self.contributors.note(event)
            note_round(event, self.peer.trainer)
        if isinstance(event, Bounded) and event.how in SCRIPT_WARNINGS:
            warn_script(self.peer.federation.task.task, SCRIPT_WARNINGS[event.how])
        if isinstance(event, WarningNote):
            warn_script(self.peer.federation.task.task, event.text)
        if isinstance(event, Note) and (event == JOINS_AGAIN or isinstance(event, IdleNote)):  # about the result, too
            add_warning(self.peer.home.run_path, event.text)
        self.watch(event)
        if isinstance(event, PeerFinished):
            self.status.write()

    def record_text(self, text: str) -> None:
        """Record a line for the operator."""
        self.record(Note(text))

    def record_start(self, first_round: Round, remarks: Sequence[str]) -> None:
        """Record that the peer has started, what it has noticed about its data and model, and further `remarks`."""
        peer = self.peer
        self.record(replace(peer.started, resumed_at=first_round))
        about_data = [f"read: {line}" for line in peer.notes]
        about_model = notes(peer.trainer.model)
        for text in (*about_data, *about_model, *remarks):
            self.record_text(text)
        for warning in weight_warnings(peer.federation.charter.averaging, peer.started.examples):
            self.record_text(warning)
            add_warning(peer.home.run_path, warning)
            warn_script(peer.federation.task.task, warning)
        for note in peer.notes:
            if isinstance(note, TableNote) and note.is_warning:
                add_warning(peer.home.run_path, note)
