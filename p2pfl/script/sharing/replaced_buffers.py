"""Finds a buffer that holds a result of `secure_sum`. The initial model would replace it by the trial's."""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.tensor_names import running_statistics
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.script.links.link import Link
from p2pfl.script.links.terms import Terms
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

_REPLACED = Mistake(
    "buffer-replaced",
    "the constant buffer {name} differs from that of the job's initial model, which replaces it",
    "keep what comes from secure_sum outside the model or in a buffer with persistent=False, and seed a random buffer",
)


class ReplacedBuffers:
    """The buffers whose values in the script are not those of the initial model."""

    def __init__(self) -> None:
        self._names: list[str] = []

    def verify(self, read: Callable[[Sequence[str]], Mapping[str, RawTensor]], link: Link, terms: Terms) -> None:
        """Raise `InvalidConfig` for one that the job keeps constant. All ranks call it before the model is loaded."""
        own = read(sorted(set(terms.buffers) - (set(running_statistics(terms.buffers)) - set(terms.constants))))
        initial = link.initial_model() if own else {}
        self._names = [name for name, raw in own.items() if name in initial and _differ(raw, initial[name])]
        if constants := [name for name in self._names if name in terms.constants]:
            raise InvalidConfig(_REPLACED.format(name=constants[0]))

    def note_trained(self, request: Train, answer: TrainAnswer) -> None:
        """Stop for one that the first round has left alone. A job without a trial does not know its constants."""
        names, self._names = self._names, []
        for name in names:
            if name in request.tensors and np.array_equal(
                request.tensors[name].numbers(), answer.tensors[name].numbers()
            ):
                stop(_REPLACED.format(name=name))
                return


def _differ(own: RawTensor, initial: RawTensor) -> bool:
    """Return whether they differ by more than rounding, as another machine's sines in a position table have it."""
    if own.shape != initial.shape:  # A personal tensor of another shape is not replaced.
        return False
    values = initial.numbers()
    if not initial.is_floating:
        return not np.array_equal(own.numbers(), values)
    rounding = 2.0**-7 if {own.dtype, initial.dtype} - {"float32", "float64"} else 1e-5
    scale = min(1.0, float(np.abs(values[np.isfinite(values)]).max(initial=0)))
    return not np.allclose(own.numbers(), values, rounding, 1e-4 * scale, equal_nan=True)
