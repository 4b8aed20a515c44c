"""Notices that batches are taken from `federation.epoch` before the earlier ones are trained on."""

import sys

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.warning import Mistake, warn

_OUTSIDE = "put federation.epoch outside any prefetcher or list(), as in federation.epoch(prefetch(loader))"
_UNTRAINED = (
    f"federation.epoch has given a round's batches, and the model was not trained; {_OUTSIDE}, and train in place"
)
READS_AHEAD = Mistake(
    "reads-ahead",
    "a batch was taken before the previous one was trained on, so rounds end too early, and a restart skips batches",
    _OUTSIDE,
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
        """Raise `InvalidConfig` if the first round had no training."""
        if self._has_judged:
            return
        if not self._has_trained():
            raise InvalidConfig(_UNTRAINED)
        self._has_judged = True
        if self._is_late:
            warn(READS_AHEAD)

    def _has_trained(self) -> bool:
        return _autograd_nodes() != self._nodes or self._weights.marks(self._marks) != self._marks


def _autograd_nodes() -> int:
    """Count the operations that torch has recorded in this thread. They also show a step that `GradScaler` skips."""
    torch = sys.modules.get("torch")
    return 0 if torch is None else int(torch.autograd._get_sequence_nr())
