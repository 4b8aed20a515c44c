"""Notices that a loop without `federation.step()` saves the weights that it has just trained, before their average.

The functions that write checkpoints are wrapped, since no framework has a hook for them. A hook on `state_dict` would
also fire for a moving average, which saves nothing.
"""

import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, wraps
from itertools import islice
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.arrays.leaves import is_instance, is_torch_model, shape_of
from p2pfl.script.mistakes.samples import arrays_of, has_floats, sample, samples_of
from p2pfl.script.warning import Mistake

SAVES_LOCAL = Mistake(
    "saves-local",
    "the script saves this member's local weights inside its loop, and not the global model",
    "add the line federation.step() after the training, before the script validates and saves",
)
_SAMPLE_SIZE = 64
_MAX_DEPTH = 5
_MAX_VALUES = 20_000
"""So much of a saved object is searched for the weights. It may be a whole dataset."""
_SAVERS = (
    ("torch", "", "save"),
    ("safetensors.torch", "", "_flatten"),  # Libraries import `save_file` early, but it looks this up in each call.
    ("safetensors.torch", "", "_flatten_as_ptr"),  # the same in later releases
    ("keras", "Model", "save"),
    ("keras", "Model", "save_weights"),
    ("numpy", "", "savez"),
)
_of_thread = threading.local()
"""Its `watch` is the `LocalSaves` whose round is under way."""


class LocalSaves:
    """Looks for the arrays with these `keys` in all that is saved between `begin_round` and `stop`."""

    def __init__(self, keys: Sequence[str]) -> None:
        self._keys = keys
        self.has_found = False

    def begin_round(self, model: Any) -> None:
        self._model = model
        # torch's tensors last. Under FSDP, a `state_dict` at one rank alone could make the ranks' next step hang.
        self._tensors = arrays_of(model) if is_torch_model(model) else None
        self._global = samples_of(model, self._keys, _SAMPLE_SIZE)
        _of_thread.watch = self
        for module, kind, function in _SAVERS:
            owner = getattr(sys.modules.get(module), kind, None) if kind else sys.modules.get(module)
            if hasattr(owner, function):
                _wrap(owner, function)

    def stop(self) -> None:
        _of_thread.watch = None

    def look_at(self, saved: Any) -> None:
        arrays = self._tensors or arrays_of(self._model)
        now = {key: sample(arrays[key], key, _SAMPLE_SIZE) for key in self._global.keys() & arrays.keys()}
        local = {key: values for key, values in now.items() if not np.array_equal(values, self._global[key])}
        shapes = {shape_of(arrays[key]) for key in local}
        for value in islice(_values_in(saved, _MAX_DEPTH), _MAX_VALUES):
            if has_floats(value) and shape_of(value) in shapes:
                values = sample(value, "a saved array", _SAMPLE_SIZE)
                if any(np.array_equal(values, each) for each in local.values()):
                    self.has_found = True
                    return


def note_saved(saved: Any) -> None:
    """Show an object that is being saved to the loop under way, if there is one."""
    watch = getattr(_of_thread, "watch", None)
    if watch is not None and not watch.has_found:
        with suppress(
            InvalidConfig, RuntimeError, TypeError
        ):  # such as a sparse tensor, or an array that JAX has freed
            watch.look_at(saved)


def _values_in(saved: Any, depth: int) -> Iterator[Any]:
    if is_torch_model(saved):
        yield from saved.parameters()
    elif is_instance(saved, "keras", "Model"):
        yield from arrays_of(saved).values()
    elif depth and isinstance(saved, Mapping | list | tuple):
        for each in saved.values() if isinstance(saved, Mapping) else saved:
            yield from _values_in(each, depth - 1)
    else:
        yield saved


@cache  # once for each function
def _wrap(owner: Any, name: str) -> None:
    save = getattr(owner, name)

    @wraps(save)
    def note_and_save(*arguments: Any, **options: Any) -> Any:
        note_saved([*arguments, *options.values()])
        return save(*arguments, **options)

    setattr(owner, name, note_and_save)
