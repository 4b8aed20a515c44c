"""Reads and writes the arrays of nests, and of the models and optimizers of Flax and Keras, in one way.

A model's holder also lists its `buffers`, which get a wider fixed-point range in secure aggregation, and its `frozen`
arrays, which are never sent.
"""

import sys
from collections.abc import Container, Mapping
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.arrays.nests import leaves_of, with_tensors
from p2pfl.script.model.leaves import is_instance, is_leaf, new_array, values_of


class Nest:
    """Holds dicts, lists, tuples or JAX's pytrees with arrays in them; see `nests.py`.

    Attributes:
        value: the nest. `write` changes a dict or a list in place, and replaces any other container by a new one.
    """

    def __init__(self, value: Any) -> None:
        self.value = value

    def leaves(self) -> dict[str, Any]:
        """Return the arrays by key."""
        return leaves_of(self.value)

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Give the arrays with these keys new values."""
        self.value = with_tensors(self.value, tensors)

    def buffers(self) -> list[str]:
        """Return the keys of statistics, by the names that Flax's Linen and torch give them."""
        endings = ("running_mean", "running_var")
        return [key for key in self.leaves() if "batch_stats" in key.split(".") or key.endswith(endings)]

    def frozen(self) -> list[str]:
        """Return no keys, since a script leaves the arrays that it does not train out of the nest."""
        return []


class FlaxObject:
    """A module, an optimizer or the random streams of Flax's NNX. It has the methods of `Nest`.

    Args:
        value: the object.
        is_model: whether to leave out what is no part of a model, such as the member's own random keys for dropout.
    """

    def __init__(self, value: Any, *, is_model: bool) -> None:
        self.value = value
        nnx = sys.modules["flax.nnx"]  # The script has imported it; p2pfl does not depend on Flax.
        self._nnx = nnx
        not_of_model = nnx.Any(nnx.RngState, nnx.Intermediate, nnx.Cache, nnx.Perturbation)
        self._filter = nnx.Not(not_of_model) if is_model else nnx.Everything()

    def leaves(self) -> dict[str, Any]:
        """Return the arrays by key."""
        return self._leaves(self._filter)

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Give the variables with these keys new values."""
        state = self._nnx.state(self.value, self._filter)
        self._nnx.replace_by_pure_dict(state, with_tensors(self._nnx.to_pure_dict(state), tensors))
        self._nnx.update(self.value, state)

    def buffers(self) -> list[str]:
        """Return the keys of all variables that are no `Param`."""
        parameters = self._leaves(self._nnx.Param)
        return [key for key in self.leaves() if key not in parameters]

    def frozen(self) -> list[str]:
        """Return no keys: in Flax only the optimizer knows what is trained."""
        return []

    def _leaves(self, variable_filter: Any) -> dict[str, Any]:
        return leaves_of(self._nnx.to_pure_dict(self._nnx.state(self.value, variable_filter)))


class KerasModel:
    """A Keras 3 model on any backend. It has the methods of `Nest`.

    Keras numbers its layers' names through the whole process, so they differ from script to script. A key has the
    layer's place in `model.layers` instead: `2.kernel`.

    Raises:
        InvalidConfig: the model is not built.
    """

    def __init__(self, value: Any) -> None:
        if not value.built:
            raise InvalidConfig("the Keras model has no weights yet; begin it with keras.Input, or call it once")
        self.value = value

    def leaves(self) -> dict[str, Any]:
        """Return the weights by key."""
        return {key: _leaf_of(variable) for key, variable in self._variables().items()}

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Give the weights with these keys new values."""
        _assign(self._variables(), tensors)
        for layer in self.value._flatten_layers():
            if is_instance(layer, "keras.layers", "Normalization"):  # It computes with copies of its weights.
                layer.finalize_state()

    def buffers(self) -> list[str]:
        """Return the keys of the weights that get no gradient and are not frozen."""
        frozen = set(self.frozen())
        return [key for key, variable in self._variables().items() if not variable.trainable and key not in frozen]

    def frozen(self) -> list[str]:
        """Return the keys of the weights of layers that are not trainable, and of single frozen ones, as in LoRA."""
        frozen: set[int] = set()
        for layer in self.value._flatten_layers():
            # `_trainable_variables` has those that were created as trainable, and so no statistics.
            variables = layer._trainable_variables if layer.trainable else layer.weights
            frozen |= {id(variable) for variable in variables if not variable.trainable}
        return [key for key, variable in self._variables().items() if id(variable) in frozen]

    def _variables(self) -> dict[str, Any]:
        """Return the weights by key, in the order of `get_weights`. Equal names in one layer get `_1`, `_2`, ..."""
        places = {id(variable): place for place, layer in enumerate(self.value.layers) for variable in layer.weights}
        variables: dict[str, Any] = {}
        for variable in self.value.weights:
            name = _without_number(variable.name)
            key = f"{places[id(variable)]}.{name}" if id(variable) in places else name
            variables[_unused(key, variables)] = variable
        return variables


class KerasOptimizer:
    """A Keras optimizer. The key of a variable is its position.

    Keras creates these variables at the first step. They are built here already, so that stored values can be written
    into them after a restart.
    """

    def __init__(self, value: Any, model: Any) -> None:
        if not value.built:
            if not is_instance(model, "keras", "Model"):
                raise InvalidConfig("p2pfl.join: keep has a Keras optimizer without variables; call its build first")
            value.build(model.trainable_variables)
        self.value = value

    def leaves(self) -> dict[str, Any]:
        """Return the variables' arrays by key."""
        return {key: _leaf_of(variable) for key, variable in self._variables().items()}

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Give the variables with these keys new values."""
        _assign(self._variables(), tensors)

    def _variables(self) -> dict[str, Any]:
        return {str(number): variable for number, variable in enumerate(self.value.variables)}


ModelHolder = Nest | FlaxObject | KerasModel


def holder_of(model: Any) -> ModelHolder:
    """Return the holder for a model.

    Raises:
        InvalidConfig: the object is no model, or has no arrays.
    """
    if is_instance(model, "keras", "Model"):
        return KerasModel(model)
    if is_instance(model, "flax.nnx", "Module"):
        return FlaxObject(model, is_model=True)
    if is_leaf(model) or not leaves_of(model):
        raise InvalidConfig(
            f"the model is a {type(model).__name__} without arrays in it; p2pfl takes a model of torch, Keras or "
            'Flax, or a pytree such as {"weight": array}'
        )
    return Nest(model)


def tensors_in(holder: ModelHolder | KerasOptimizer) -> dict[str, RawTensor]:
    """Return the values of all arrays of a holder, by key."""
    return {key: values_of(leaf, key) for key, leaf in holder.leaves().items()}


def _without_number(name: str) -> str:
    """Return a weight's name without the number that Keras counts through the process, as in `variable_7`."""
    stem, _, number = name.rpartition("_")
    return stem if stem and number.isdigit() else name


def _unused(key: str, used: Container[str]) -> str:
    """Return the key, with `_1`, `_2`, ... after it if another weight has it."""
    candidate = key
    number = 0
    while candidate in used:
        number += 1
        candidate = f"{key}_{number}"
    return candidate


def _leaf_of(variable: Any) -> Any:
    """Return the array inside a Keras variable if the backend is JAX, torch or numpy; else a copy as a numpy array."""
    return variable.value if is_leaf(variable.value) else variable.numpy()


def _assign(variables: Mapping[str, Any], tensors: Mapping[str, RawTensor]) -> None:
    for key, values in tensors.items():
        variables[key].assign(new_array(values, np.dtype(variables[key].dtype)))
