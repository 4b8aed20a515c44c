"""Encodes and restores the kept state of a script without torch, as safetensors.

The array `mu.bias` of `keep[1]` has the name `1.mu.bias`. The metadata has all class names, and as JSON the states of
plain objects: numpy's generators, and anything with `load_state_dict`.
"""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor, from_safetensors, to_safetensors
from p2pfl.learning.tensors.state_types import with_types, without_types
from p2pfl.script.arrays.holders import FlaxObject, KerasOptimizer, Nest, tensors_in
from p2pfl.script.model.leaves import is_instance, shape_of, values_of
from p2pfl.script.optimizers.corrected_rate import correction
from p2pfl.script.optimizers.kept_places import Label, places_in_keep

_Holder = Nest | FlaxObject | KerasOptimizer


class Kept:
    """The objects in `keep`.

    Raises:
        InvalidConfig: one of them is the model, or cannot be restored in place.
    """

    def __init__(self, keep: Sequence[Any], model: Any) -> None:
        self._class_names = [type(each).__name__ for each in keep]
        self._holders: dict[str, _Holder] = {}
        """The objects with arrays, by their index in `keep`, as text."""
        self._plain: dict[int, Any] = {}
        """The objects whose states JSON can hold, by their index."""
        for index, each in enumerate(keep):
            if each is model:
                raise InvalidConfig("p2pfl.join: keep has the model, which comes from the average; remove it there")
            # `hasattr` looks at the class, because an instance of Flax's `nnx.Rngs` claims to have every attribute.
            if isinstance(each, np.random.Generator) or hasattr(type(each), "load_state_dict"):
                self._plain[index] = each
            else:
                self._holders[str(index)] = _holder_of(each, model)
        self._first_rates = self._rates()
        self.state()  # What cannot be stored is refused now, and not after a round's work.

    def state(self, progress: Mapping[str, Any] | None = None) -> bytes:
        """Return the states of all objects, and the loop's progress; empty if there is neither."""
        if not self._class_names and not progress:
            return b""
        try:
            plain = json.dumps([without_types(_plain_state(each), for_json=True) for each in self._plain.values()])
        except TypeError as error:
            raise InvalidConfig(
                f"p2pfl.join: a state in keep is not plain: {error}; keep a framework's arrays in a dict"
            ) from error
        metadata = {"kinds": json.dumps(self._class_names), "plain": plain, "rates": json.dumps(self._first_rates)}
        if progress:
            metadata["progress"] = json.dumps(progress)
        return b"".join(to_safetensors(self._tensors(), metadata))

    def restore(self, state: bytes) -> dict[str, Any]:
        """Give the objects what `state` returned before a restart, and return the progress in it.

        Raises:
            InvalidConfig: an object or an array from before the restart is missing, or has another shape.
        """
        try:
            tensors, metadata = from_safetensors(np.frombuffer(state, np.uint8))
        except ValueError as error:
            raise InvalidConfig("p2pfl.join: keep had torch's objects before the restart; give the same") from error
        kinds = json.loads(metadata["kinds"])
        progress: dict[str, Any] = json.loads(metadata.get("progress", "{}"))
        present = self._tensors()
        places = places_in_keep(_labels(kinds, tensors), _labels(self._class_names, present))
        tensors = _moved(tensors, places)
        if differences := _shapes(tensors) - _shapes(present):
            name, _ = min(differences)
            raise InvalidConfig(
                f"p2pfl.join: the array {name} in keep is missing, or of another shape since the restart; "
                "make all arrays of keep before p2pfl.join"
            )
        for name, before in _moved(json.loads(metadata.get("rates", "{}")), places).items():  # 0.4.0 has stored none.
            stored = tensors[name].numbers()
            factor = correction(before, self._first_rates.get(name, 0), stored.item())
            tensors[name] = RawTensor.of(np.asarray(stored * factor, stored.dtype))
        tensors = present | tensors  # A new array keeps the value that the script gave it.
        for index, holder in self._holders.items():
            if int(index) in places:
                holder.write({key: tensors[f"{index}.{key}"] for key in holder.leaves()})
        restored = [self._plain[place] for place in places if place in self._plain]
        for each, plain in zip(restored, json.loads(metadata["plain"]), strict=True):
            _load_plain_state(each, with_types(plain, partial(_plain_state, each)))
        return progress

    def _rates(self) -> dict[str, float]:
        """Return the learning rates that are arrays, by name: Keras's, and those of optax's `inject_hyperparams`."""
        rates = {}
        for index, holder in self._holders.items():
            for key, leaf in holder.leaves().items():
                if isinstance(holder, KerasOptimizer):
                    is_rate = holder.value.variables[int(key)].name == "learning_rate"
                else:
                    is_rate = key.endswith("hyperparams.learning_rate")
                if is_rate and not shape_of(leaf):
                    rates[f"{index}.{key}"] = values_of(leaf, key).numbers().item()
        return rates

    def _tensors(self) -> dict[str, RawTensor]:
        tensors: dict[str, RawTensor] = {}
        for index, holder in self._holders.items():
            tensors |= {f"{index}.{key}": values for key, values in tensors_in(holder).items()}
        return tensors


def _holder_of(kept: Any, model: Any) -> _Holder:
    if is_instance(kept, "keras.optimizers", "Optimizer"):
        return KerasOptimizer(kept, model)
    if is_instance(kept, "flax.nnx", "Object") or is_instance(kept, "flax.nnx", "Pytree"):
        return FlaxObject(kept, is_model=False)
    if isinstance(kept, dict | list):
        return Nest(kept)
    raise InvalidConfig(
        f"p2pfl.join: keep has a {type(kept).__name__}, which cannot be restored in place; hold it in a dict, as "
        'kept = {"optimizer": state}, and give keep=[kept]'
    )


def _labels(kinds: Sequence[str], tensors: Mapping[str, RawTensor]) -> list[Label]:
    names = [name.partition(".") for name in tensors]
    return [Label(kind, [key for owner, _, key in names if int(owner) == index]) for index, kind in enumerate(kinds)]


def _moved(stored: Mapping[str, Any], places: Sequence[int]) -> dict[str, Any]:
    """Return stored values under the names that they have in the present `keep`."""
    moved = {}
    for name, value in stored.items():
        index, _, key = name.partition(".")
        moved[f"{places[int(index)]}.{key}"] = value
    return moved


def _shapes(tensors: dict[str, RawTensor]) -> set[tuple[str, tuple[int, ...]]]:
    return {(name, values.shape) for name, values in tensors.items()}


def _plain_state(kept: Any) -> Any:
    return kept.bit_generator.state if isinstance(kept, np.random.Generator) else kept.state_dict()


def _load_plain_state(kept: Any, state: Any) -> None:
    if isinstance(kept, np.random.Generator):
        kept.bit_generator.state = state
    else:
        kept.load_state_dict(state)
