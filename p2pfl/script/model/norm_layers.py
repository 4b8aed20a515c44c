"""Derives a site's own running statistics from those that training has left, without a pass over its data.

A running statistic is linear in its value before the round: `end = left * start + (the batches' share)`, where `left`
is `(1 - momentum) ** passes`. So `end + left * (other - start)` is what a round from `other` would have left.

Invariant: training sees the averaged statistics, also if the script was shown the site's own.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.subclasses import plain_state
from p2pfl.script.model.modules import Modules, parts_of

_STATISTICS = ("running_mean", "running_var")
_SCRIPTED = ("BatchNorm1d", "BatchNorm2d", "BatchNorm3d")
_Values = dict[str, Tensor]


class NormLayers:
    """The running statistics of a model's batch norms and instance norms, by their names in the charter.

    Args:
        model: the script's.
        key_of_name: the key in its `state_dict` of each tensor that the job averages.

    Attributes:
        names: those of the statistics, in the order of the model's layers.
        initial_shares: for those that training has updated, how much the site's own still hold of their first value.
    """

    def __init__(self, model: nn.Module, key_of_name: Mapping[str, str]) -> None:
        self._key_of_name = key_of_name
        self.look_at(model)
        self.names = list(self._paths)
        self._key_of_name = {name: key_of_name[name] for name in self.names}
        self.initial_shares: dict[str, float] = {}
        self._average: _Values = {}
        self._own: _Values = {}
        self._counts: dict[str, int] = {}
        self._passes: Counter[int] = Counter()
        """Since the model was loaded, by the `id` of each layer that counts no batches."""
        self._writes: dict[int, int] = {}
        """Their counts when it was loaded."""
        self._watched: set[int] = set()
        self._uncounted: set[int] = set()
        self._hook = _GlobalHook(self._before_forward)
        self._shows_own = False

    @property
    def keys(self) -> list[str]:
        """Those of the statistics in the model's `state_dict`."""
        return list(self._key_of_name.values())

    def look_at(self, model: nn.Module) -> None:
        """Find the layers anew. A script may wrap or convert them after it has joined, or set another model."""
        self._model = model
        root = unwrapped(model)
        state = plain_state(root)
        name_of = {id(state[key]): name for name, key in self._key_of_name.items()}
        modules = dict(root.named_modules(remove_duplicate=False))
        self._layers: dict[str, Any] = {}
        names = {}
        for path, buffer in root.named_buffers():
            owner, _, kind = path.rpartition(".")
            if kind in _STATISTICS and (name := name_of.get(id(buffer))) is not None:
                names[path] = name
                if _is_norm(layer := modules.get(owner)):
                    self._layers[name] = layer
        self._twins = _twins_in(model, names)
        self._paths = {name: path for path, name in names.items() if name in self._layers or name in self._twins}

    def take_average(self) -> dict[str, RawTensor]:
        """Note that the model has been loaded, and return its statistics."""
        buffers = self._buffers()
        self._average = self._own = _copied(buffers)
        self._passes.clear()
        self._counts = self._present_counts()
        self._writes = {id(self._layers[name]): count for name, count in self._counts.items()}
        self._shows_own = False
        return {name: raw_of(self._average[name].to(buffer.dtype)) for name, buffer in buffers.items()}

    def take_own(self, own: Mapping[str, RawTensor]) -> None:
        """Note the site's statistics for the loaded model."""
        self._own = self._average | {name: tensor_of(own[name]).double() for name in own.keys() & self._average}

    @property
    def has_own(self) -> bool:
        """Whether the site's statistics differ from the model's."""
        return any(not torch.equal(self._own[name], average) for name, average in self._average.items())

    def show_own(self) -> None:
        """Put the site's statistics into the model."""
        self._write(self._own)
        self._shows_own = True

    def show_average(self) -> None:
        """Make the model what it would be without `show_own`, also if layers have run in training mode since."""
        if not self._shows_own:
            return
        self._shows_own = False
        present = _copied(self._buffers())
        left = self._left()
        unchanged = {name for name in self.names if torch.equal(present[name], self._own[name])}
        left |= dict.fromkeys(unchanged, 1.0)
        self._write({name: _rebased(name, present[name], left[name], self._own, self._average) for name in self.names})

    @contextmanager
    def round(self) -> Iterator[None]:
        """Follow a round's training, whose first forward pass gets the averaged statistics back."""
        self._watched = set(map(id, self._model.modules()))
        self._uncounted = {id(layer) for layer in self._layers.values() if isinstance(layer, _InstanceNorm)}
        if self._shows_own or self._uncounted:
            self._hook.add()
        try:
            yield
        finally:
            self._hook.remove()
        self.show_average()  # A compiled function or a CUDA graph calls no hook.

    def own_after_round(self) -> dict[str, RawTensor] | None:
        """Return the site's statistics after `round`; None if training has diverged."""
        buffers = self._buffers()
        trained = _copied(buffers)
        left = self._left()
        own = {name: _rebased(name, trained[name], left[name], self._average, self._own) for name in self.names}
        for name in self._layers:
            if not torch.equal(trained[name], self._average[name]):
                self.initial_shares[name] = self.initial_shares.get(name, 1.0) * left[name]
        for name, twin in self._twins.items():
            # An EMA of the statistics forgets the average too slowly. A teacher's stay, or come from its own passes.
            has_passes = left[name] > 0 and self._layers[name].training
            is_ema = not has_passes and not torch.equal(trained[name], self._average[name])
            if is_ema and twin in own and own[twin].shape == own[name].shape:
                own[name] = own[twin]
        own = {name: own[name].to(buffer.dtype) for name, buffer in buffers.items()}
        if not all(each.isfinite().all() for each in own.values()):
            return None
        return {name: raw_of(each) for name, each in own.items()}

    def _before_forward(self, module: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or not module.training or id(module) not in self._watched:
            return
        if torch.is_grad_enabled():
            self.show_average()
            if not self._uncounted:
                self._hook.remove()
        if id(module) in self._uncounted:
            self._passes[id(module)] += 1

    def _left(self) -> dict[str, float]:
        """Return the share of the loaded value in each statistic. It is 0 without passes, as in `eval` mode."""
        left = dict.fromkeys(self.names, 0.0)
        for name, count in self._present_counts().items():
            before = self._counts[name]
            momentum = self._layers[name].momentum
            if count > before:
                # With `momentum=None`, batch norm takes the mean over all batches so far.
                left[name] = before / count if momentum is None else (1 - momentum) ** (count - before)
        return left

    def _present_counts(self) -> dict[str, int]:
        return {name: self._count_of(layer) for name, layer in self._layers.items()}

    def _count_of(self, layer: Any) -> int:
        if not isinstance(layer, _InstanceNorm) and layer.num_batches_tracked is not None:
            return int(layer.num_batches_tracked)
        # A compiled layer calls no hook, but torch counts the writes to its buffer. DDP's broadcasts are writes, too.
        if passes := self._passes[id(layer)]:
            return self._writes.get(id(layer), 0) + passes
        return _writes_to(layer.running_mean)

    def _buffers(self) -> _Values:
        """Look them up anew, since `model.to` replaces them. Under FSDP, a `state_dict` amid a pass could hang."""
        buffers = dict(unwrapped(self._model).named_buffers(remove_duplicate=False))
        if not all(path in buffers for path in self._paths.values()):
            self.look_at(self._model)
            return self._buffers()
        return {name: buffers[path] for name, path in self._paths.items()}

    def _write(self, values: _Values) -> None:
        for name, buffer in self._buffers().items():
            with torch.inference_mode() if buffer.is_inference() else torch.no_grad():
                buffer.data.copy_(values[name])  # Through `data`, torch counts no write.


class _GlobalHook:
    """A hook before any module's forward pass. One on the model would go into its copies, and into `torch.save`.

    It returns under the same id, since `torch.compile` would compile the model anew for each further one.
    """

    def __init__(self, function: Callable[[nn.Module, Any], None]) -> None:
        self._function = function
        self._handle = nn.modules.module.register_module_forward_pre_hook(function)
        self._handle.remove()

    def add(self) -> None:
        warnings.filterwarnings("ignore", r"Using `torch\.compile\(module\)` when there are global hooks")
        hooks: Any = self._handle.hooks_dict_ref()
        hooks[self._handle.id] = self._function

    def remove(self) -> None:
        self._handle.remove()


def _writes_to(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _is_norm(layer: nn.Module | None) -> bool:
    return isinstance(layer, _BatchNorm | _InstanceNorm) or getattr(layer, "original_name", None) in _SCRIPTED


def _twins_in(model: nn.Module, name_of_path: Mapping[str, str]) -> dict[str, str]:
    """Return, for each statistic of a frozen entry of `model=`, such as an EMA, that of the trained one."""
    if not isinstance(model, Modules):
        return {}
    parts = dict(zip(model._modules, parts_of(model), strict=False))
    trained = {key for key, part in parts.items() if any(each.requires_grad for each in part.parameters())}
    of_trained = {path.partition(".")[2]: name for path, name in name_of_path.items() if _entry(path) in trained}
    twins = {}
    for path, name in name_of_path.items():
        steps = path.split(".")
        endings = (".".join(steps[first:]) for first in range(1, len(steps)))
        twin = next((of_trained[ending] for ending in endings if ending in of_trained), None)
        if twin is not None and _entry(path) not in trained:
            twins[name] = twin
    return twins


def _entry(path: str) -> str:
    return path.partition(".")[0]


def _copied(buffers: _Values) -> _Values:
    return {name: buffer.detach().cpu().to(torch.float64, copy=True) for name, buffer in buffers.items()}


def _rebased(name: str, end: Tensor, left: float, start: _Values, other: _Values) -> Tensor:
    """Return the statistic that would have come of `other` in place of `start`."""
    of_batches = end - left * start[name]
    if name.endswith("var"):  # Rounding can make a small variance negative.
        of_batches = of_batches.clamp(min=0)
    return of_batches + left * other[name]
