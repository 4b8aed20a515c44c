"""Runs a `NumPyClient` of Flower as a task. It only calls the client's methods, and never imports `flwr`."""

import importlib.util
import sys
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Real
from types import ModuleType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.learning.loop_task import LoopTask


class FlowerTask(LoopTask):
    """Calls `fit` and `evaluate` of a client in each round, as Flower's server would.

    The client's arrays are the values of the `state_dict` of `model`, in its order, as Flower's examples for PyTorch
    have them. For a client of another framework, `model` returns `FlowerTask.arrays(initial_parameters)`.
    """

    @abstractmethod
    def client(self, settings: Mapping[str, Any]) -> Any:
        """Return this peer's client. `settings` is the `[data]` table of its `peer.toml`."""

    def fit_config(self, round: int) -> dict[str, Any]:
        """Return the `config` for `fit`. Default: `server_round`, which counts from 1, as in Flower."""
        return {"server_round": round + 1}

    def evaluate_config(self) -> dict[str, Any]:
        """Return the `config` for `evaluate`. Default: empty."""
        return {}

    @staticmethod
    @contextmanager
    def imports() -> Iterator[None]:
        """Let a client's code import from `flwr` within this context, even if it is not installed.

        Flower pins other versions of some packages than p2pfl does. All that a client needs of it is a base class.
        """
        is_missing = "flwr" not in sys.modules and importlib.util.find_spec("flwr") is None
        modules = {name: _StandIn(name) for name in _MODULES if is_missing}
        sys.modules.update(modules)
        try:
            yield
        finally:
            for name in modules:
                del sys.modules[name]

    @staticmethod
    def arrays(initial: Sequence[NDArray[Any]]) -> nn.Module:
        """Return a model that only holds these arrays, under the names 0, 1, ..."""
        tensors = [torch.tensor(np.asarray(array)) for array in initial]
        return nn.ParameterList(nn.Parameter(tensor, tensor.is_floating_point()) for tensor in tensors)

    def data(self, settings: Mapping[str, Any]) -> Any:
        """Make the client. The setting `examples` is the number of examples, which `fit` tells too late for weights."""
        made = self.client(settings)
        self._client = getattr(made, "numpy_client", made)  # if it was wrapped by `to_client`
        return settings.get("examples")

    def train(self, model: nn.Module, round: int) -> float | None:
        """Call `fit`, and give the model what it returns."""
        arrays, _, metrics = self._client.fit(_arrays_of(model), self.fit_config(round))
        tensors = _tensors_of(model)
        if len(arrays) != len(tensors):
            raise ValueError(f"fit returned {len(arrays)} arrays, and the model's state_dict has {len(tensors)}")
        for (name, tensor), array in zip(tensors.items(), arrays, strict=True):
            # Flower's usual code turns a number, such as num_batches_tracked, into an array of one.
            if np.shape(array) != tensor.shape and (np.size(array), tensor.numel()) != (1, 1):
                raise ValueError(f"fit returned the shape {list(np.shape(array))} for {name} {list(tensor.shape)}")
            tensor.copy_(torch.tensor(np.asarray(array)).view(tensor.shape))
        loss: float | None = metrics.get("train_loss", metrics.get("loss"))
        return loss

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Call `evaluate`. Of its metrics, only numbers count."""
        loss, count, metrics = self._client.evaluate(_arrays_of(model), self.evaluate_config())
        numbers = {name: float(value) for name, value in metrics.items() if isinstance(value, Real)}
        return {"loss": float(loss), **numbers} if count else {}  # A client without `evaluate` counts no examples.


_MODULES = ("flwr", "flwr.app", "flwr.client", "flwr.clientapp", "flwr.common", "flwr.common.typing")


class _StandIn(ModuleType):
    """Has `NumPyClient`, and a class that does nothing for each other name of a class, as annotations need them."""

    def __getattr__(self, name: str) -> Any:
        if f"{self.__name__}.{name}" in _MODULES:
            return _StandIn(f"{self.__name__}.{name}")
        if not name[0].isupper():
            raise AttributeError(f"{self.__name__}.{name} needs the package flwr, which is not installed")
        return _NumPyClient if name == "NumPyClient" else type(name, (), {"__init__": lambda *_, **__: None})


class _NumPyClient:
    def evaluate(self, *_: object) -> tuple[float, int, dict[str, float]]:
        return 0.0, 0, {}

    def to_client(self) -> "_NumPyClient":
        return self


def _tensors_of(model: nn.Module) -> dict[str, Tensor]:
    return dict(model.state_dict())


def _arrays_of(model: nn.Module) -> list[NDArray[Any]]:
    return [tensor.cpu().numpy().copy() for tensor in _tensors_of(model).values()]
