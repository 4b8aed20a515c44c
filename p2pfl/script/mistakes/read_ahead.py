"""Notices that batches are taken from `federation.epoch` before the earlier ones are trained on."""

import sys

from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.warning import Mistake, warn

READS_AHEAD = Mistake(
    "reads-ahead",
    "a batch was taken before the previous one was trained on; unless that is a warm-up, rounds end too early, and a "
    "restart skips batches",
    "put federation.epoch outside any prefetcher or list(), as in federation.epoch(prefetch(loader))",
    caller="federation.epoch",
)


class ReadAheadWatch:
    """Watches a script from its first batch until it has trained."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._marks = weights.marks(weights.shapes())
        self._nodes = _autograd_nodes()
        self._is_late: bool | None = None
        self._has_judged = False

    def note_step(self) -> None:
        """Note that the script has had the batches of a step, and asks for more."""
        if self._is_late is None:  # Without autograd's count, a warm-up from a rate of 0 would look the same.
            self._is_late = is_torch_model(self._weights.model) and not self._has_trained()

    def end_round(self) -> None:
        """Warn at the end of the first round, if its training was late or missing."""
        if not self._has_judged and (self._is_late or not self._has_trained()):
            warn(READS_AHEAD)
        self._has_judged = True

    def _has_trained(self) -> bool:
        return _autograd_nodes() != self._nodes or self._weights.marks(self._marks) != self._marks


def _autograd_nodes() -> int:
    """Count the operations that torch has recorded in this thread. They also show a step that `GradScaler` skips."""
    torch = sys.modules.get("torch")
    return 0 if torch is None else int(torch.autograd._get_sequence_nr())
