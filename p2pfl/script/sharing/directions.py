"""Knows which values of a script's metrics are better, and stops a script whose result none of them could reject."""

from collections.abc import Iterable, Mapping

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metric_kinds import is_of_training_set, modes_of
from p2pfl.core.metrics import Mode, plain_name
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.node.disk.script_notes import EvaluateSource, EvaluateTerms
from p2pfl.node.jobs.training.check_scope import nothing_can_reject
from p2pfl.script.links.link import KeepsNotes, Link
from p2pfl.script.sharing.returned import CALLER, Returned
from p2pfl.script.stops import stop


class Directions:
    """The directions from `join(better=)`, and from the metrics' objects. The peer reads them in a note.

    Raises:
        InvalidConfig: `better` is no dict from names to `min` or `max`.
    """

    def __init__(self, better: Mapping[str, Mode] | None, link: Link) -> None:
        if better is not None and not (
            isinstance(better, Mapping)
            and all(isinstance(name, str) and mode in ("min", "max") for name, mode in better.items())
        ):
            raise InvalidConfig(
                f'{CALLER}: better is {better!r:.80}; give "max" or "min" for each name, as in {{"c_index": "max"}}'
            )
        self._declared = dict(better or {})
        self._known = dict(self._declared)
        self._link = link
        self._stored: EvaluateTerms | None = None
        self._has_verified = False

    def learn(self, returned: Returned, training: TrainingTerms, *, is_renamed: bool) -> None:
        """Note the directions of these metrics. If they are `is_renamed`, a callback has taken the `val_` off."""
        of_objects = {name: mode for name, mode in returned.directions.items() if name != training.monitor}
        by_plain_name = {plain_name(name): mode for name, mode in self._declared.items() if is_renamed}
        renamed = {name: mode for name in returned.local if (mode := by_plain_name.get(plain_name(name)))}
        self._known |= of_objects | renamed | self._declared

    def modes_of(self, names: Iterable[str], training: TrainingTerms) -> dict[str, Mode]:
        """Return the directions of those metrics that can judge a model, the main one's first."""
        return modes_of(names, training.monitor, training.mode, self._known)

    def store(self, source: EvaluateSource) -> None:
        """Let the peer know what is new."""
        note = EvaluateTerms(source, dict(self._known))
        if note != self._stored and isinstance(self._link, KeepsNotes):
            self._link.store_note(note)
        self._stored = note

    def verify(self, returned: Returned, training: TrainingTerms) -> None:
        """Stop the script if its first metrics are all of no use to the check. Under DP, that only warns."""
        names = {*returned.entries, *returned.local} - {EXAMPLES}
        if names and not self._has_verified:
            self._has_verified = True
            if all(map(is_of_training_set, self.modes_of(names, training))):  # The job may monitor one of those.
                stop(nothing_can_reject(names, returned.local))
