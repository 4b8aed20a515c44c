"""Warns if a script, after its loop, goes back to weights from inside a round, as in "keep the best checkpoint".

From the end of the loop on, the frameworks' functions that load weights are wrapped. A hook on the model would miss a
new instance, and would be pickled with the model. Plain arrays have no such function, so they are looked at when the
script hands them to p2pfl, leaves `join`, or ends.
"""

import atexit
import sys
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, wraps
from typing import Any, ClassVar, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import round_text
from p2pfl.script.mistakes.progress_watch import Vector
from p2pfl.script.mistakes.samples import bare_model, samples_of
from p2pfl.script.warning import Mistake, warn

LOCAL_WEIGHTS = Mistake(
    "local-weights",
    "the model now has this member's local weights from inside {round}, and not the global model",
    "to keep the best global model, validate and save when federation.step() returns True, or set training.monitor",
)
MAX_ROUNDS = 2000
"""Weights from earlier rounds are not recognized. So many samples take up to 64 MB."""
_SAMPLE_SIZE = 64
_LOADERS = (
    ("torch.nn", "Module", "load_state_dict"),
    ("keras", "Model", "load_weights"),
    ("keras", "Model", "set_weights"),
    ("flax", "nnx", "update"),
)
"""Each takes the model as its first argument."""
_ROUNDING = 2.0**-8
"""The relative error of bfloat16, in which a checkpoint may be stored."""


class _Round(NamedTuple):
    number: int
    start: Vector
    trained: Vector


class LocalWeights:
    """Keeps samples of each global and each local model, from the arrays with these `keys`."""

    watching: ClassVar["LocalWeights | None"] = None
    """That of the last loop that has ended in this process, until it has warned or another loop begins."""

    def __init__(self, keys: Sequence[str]) -> None:
        self._keys = keys
        self._rounds: deque[_Round] = deque(maxlen=MAX_ROUNDS)
        self._last_global: Vector = np.empty(0)
        self._class: type = object
        self._model: Callable[[], Any] = lambda: None

    def note_global(self, model: Any) -> None:
        """Sample the model with which a round begins, or the loop ends."""
        self._last_global = self._sample(model)

    def note_trained(self, model: Any, round: int) -> None:
        """Sample the model at the end of a round."""
        self._rounds.append(_Round(round, self._last_global, self._sample(model)))

    def watch(self, model: Any) -> None:
        """From now on, look at the weights that this model, or another of its class, is given."""
        model = bare_model(model)
        self._class = type(model)
        try:
            self._model = weakref.ref(model)  # The script may need the GPU's memory back.
        except TypeError:  # a dict or a list
            self._model = lambda: model
        LocalWeights.watching = self
        for module, owner, function in _LOADERS:
            if hasattr(sys.modules.get(module), owner):
                _wrap(getattr(sys.modules[module], owner), function)

    def is_trained_on(self) -> bool:
        """Return whether the model has left the last global weights, as in fine-tuning after the loop."""
        return not np.array_equal(self._sample(self._model()), self._last_global)

    def check(self, model: Any, *, is_from_loop: bool) -> None:
        """Warn if `model` has local weights. If it is of another class, such as a layer, look at the joined model.

        Weights from the middle of a round equal no sample. They count only if they must be from the loop.
        """
        model = bare_model(model)
        now = self._sample(model if type(model) is self._class else self._model())
        rounds = [each for each in self._rounds if each.start.shape == each.trained.shape == now.shape]
        if not rounds or now.shape != self._last_global.shape:
            return
        global_models = [self._last_global, *(each.start for each in rounds)]
        if any(np.array_equal(now, each) for each in global_models):
            return
        sources = [each for each in rounds if np.array_equal(now, each.trained)]
        if not sources and is_from_loop and not any(np.allclose(now, each, _ROUNDING) for each in global_models):
            sources = [each for each in rounds if _is_on_the_way(now, each)]
        if sources:
            LocalWeights.watching = None
            nearest = min(sources, key=lambda each: float(np.linalg.norm(now - each.trained)))
            warn(LOCAL_WEIGHTS.format(round=round_text(nearest.number)))

    def _sample(self, model: Any) -> Vector:
        with suppress(InvalidConfig, RuntimeError, TypeError):  # The model is gone, or JAX has freed or traces it.
            return np.concatenate([np.empty(0), *samples_of(model, self._keys, _SAMPLE_SIZE).values()])
        return np.empty(0)


def _is_on_the_way(sample: Vector, round: _Round) -> bool:
    """Return whether a model is nearer to both ends of a round than these are to each other."""
    length = np.linalg.norm(round.trained - round.start)
    return all(np.linalg.norm(sample - end) < length for end in (round.start, round.trained))


@atexit.register
def warn_if_local(model: Any = None) -> None:
    """After a loop, warn if a model, by default the joined one, has the weights with which a local round ended."""
    if LocalWeights.watching is not None:
        LocalWeights.watching.check(model, is_from_loop=False)


@cache  # once for each function
def _wrap(owner: Any, name: str) -> None:
    load = getattr(owner, name)

    @wraps(load)
    def load_and_check(model: Any, /, *arguments: Any, **options: Any) -> Any:
        watch = LocalWeights.watching
        if watch is None:
            return load(model, *arguments, **options)
        is_from_loop = not watch.is_trained_on()
        result = load(model, *arguments, **options)
        if LocalWeights.watching is watch:  # One loader may have called another.
            watch.check(model, is_from_loop=is_from_loop)
        return result

    setattr(owner, name, load_and_check)
