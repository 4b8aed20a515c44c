"""What a script needs of the connection to its peer, and what only some connections offer."""

from collections.abc import Callable, Mapping
from typing import Protocol, runtime_checkable

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.disk.script_notes import Note
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Request,
    Train,
)
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.terms import Terms

Load = Callable[[Mapping[str, RawTensor]], None]
"""Copies tensors into the script's model, by their names in the charter. A model may come in several calls."""
Move = Callable[[Mapping[str, RawTensor], Mapping[str, RawTensor]], None]
"""Like `Load`, but it gets the average, and the tensors that the outer step has moved away from it."""


class Link(Protocol):
    """A script's connection to its peer: a `PeerLink`, a `RemoteLink`, or with several ranks a `RanksLink`."""

    def terms(self) -> Terms:
        """Return the current terms, which change if the members sign a new charter."""

    def secure_sum(self, values: Values) -> Values:
        """Return the totals over all members. A link that does this is used for nothing else."""

    def outcome(self) -> Outcome:
        """Return how the job has turned out for this member. Call it once `connect` has returned False."""

    def final_metrics(self) -> Values:
        """Return the shared metrics of the model with which the peer has ended; none if that was not evaluated."""

    def connect(self) -> bool:
        """Connect to the peer. Return False if it has completed all rounds."""

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        """Send the greeting, or the answer to the last request. Return the next request; None if the peer has ended.

        The request's tensors are first copied into the script's model with `load`.
        """

    def load_start(self, request: Train, move: Move) -> None:
        """Wait for the `start` of a request that has one, and pass it to `move`. Call it once, before the answer."""

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        """Load the model with which the peer has ended, and return it. Of several ranks, only the first returns it."""

    def initial_model(self) -> Mapping[str, RawTensor]:
        """Return the charter's initial model. Of several ranks, only the first gets it."""

    def disconnect(self) -> None:
        """End the connection, if there is one."""


@runtime_checkable
class Resumable(Protocol):
    """A `Link` to a member's folder, to which a script can return after the job's end."""

    def begin_repeat(self) -> bool:
        """Note that the script repeats the last step. Return False instead if a script has run to its end."""

    def stored_keep(self) -> bytes:
        """Return the last `TrainAnswer.kept` that the peer has stored; empty if there is none."""

    def note_end(self) -> None:
        """Note that the script has run to its end. The first rank calls it alone, after the link is closed."""


@runtime_checkable
class KeepsStatistics(Protocol):
    """A `Link` to a member's folder, which keeps the site's own running statistics of batch norm."""

    def store_statistics(self, own: Statistics, rounds: int) -> None:
        """Keep those that so many rounds have left. They are empty if training has diverged."""

    def own_statistics(self, sample: Statistics, rounds: int | None) -> Statistics:
        """Return those for the model that has just been loaded; see `OwnStatisticsFiles.pair_with`."""

    def uses_own_statistics(self, *, choice: bool | None) -> bool:
        """Store the script's `choice`, and return it. With None, return the last one that this job has stored."""


@runtime_checkable
class KeepsNotes(Protocol):
    """A `Link` to a member's folder, in which later commands find what they need to know of the script."""

    def store_note(self, note: Note) -> None:
        """Keep a note in place of the last one of its kind. Each rank may call this alone."""
