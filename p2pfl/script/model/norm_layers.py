"""Derives a site's own running statistics from those that training has left, without a pass over its data.

A running statistic is linear in its value before the round: `end = left * start + (the batches' share)`, where `left`
is the product of `1 - momentum` over the passes. So `end + left * (other - start)` is
what a round from `other` would have left.

Invariant: training sees the averaged statistics, also if the script was shown the site's own.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
from torch.nn.modules.instancenorm import _InstanceNorm
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel

from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.tensors.copies import to_cpu
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.subclasses import plain_state
from p2pfl.script.model.modules import Modules

_STATISTICS = ("running_mean", "running_var")
_SCRIPTED = ("BatchNorm1d", "BatchNorm2d", "BatchNorm3d")
_USUAL_MOMENTUM = 0.1
"""A layer that TorchScript has traced does not tell its own."""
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
        self._stepped: set[int] = set()
        """The `id` of each parameter that an optimizer has trained."""
        self.look_at(model)
        self.names = [name for name in self._paths if name in self._layers or name in self._twins]
        self._paths: dict[str, str] = {name: self._paths[name] for name in self.names}
        self._key_of_name = {name: key_of_name[name] for name in self.names}
        self.initial_shares: dict[str, float] = {}
        self._average: _Values = {}
        self._own: _Values = {}
        self._counts: dict[str, int] = {}
        """Each layer's passes when the model was loaded, or when its momentum was last set."""
        self._left_before: dict[str, float] = {}
        """`_left` until then, for the layers that had passes with an earlier momentum."""
        self._passes: Counter[int] = Counter()
        """Since the model was loaded, by the `id` of each layer that counts no batches."""
        self._writes: dict[int, int] = {}
        """Their counts when it was loaded."""
        self._watched: set[int] = set()
        self._uncounted: set[int] = set()
        self._hook = _GlobalHook(self._before_forward)
        self._awaits_step: set[int] = set()
        """The `id` of each parameter that has had no step in this round."""
        self._has_trained = False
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
        self._names_of_layer: dict[int, list[str]] = {}
        for name, layer in self._layers.items():
            self._names_of_layer.setdefault(id(layer), []).append(name)
        self._twins = _twins_in(root, names, self._stepped)
        self._paths = {name: path for path, name in names.items()}

    def take_average(self) -> dict[str, RawTensor]:
        """Note that the model has been loaded, and return its statistics."""
        buffers = self._buffers()
        self._average = self._own = _copied(buffers)
        self._passes.clear()
        self._left_before.clear()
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
        self._shows_own = self.has_own

    @contextmanager
    def trying(self, *, own: bool) -> Iterator[None]:
        """Show the site's `own` statistics, or the loaded ones, for an evaluation that leaves no trace."""
        if own:
            self.show_own()
        try:
            with torch.random.fork_rng(devices=[]):  # A loader draws a seed.
                yield
        finally:
            self.show_average()

    def show_average(self) -> None:
        """Make the model what it would be without `show_own`, also if layers have run in training mode since."""
        if not self._shows_own:
            return
        self._shows_own = False
        present = _copied(self._buffers())
        left = self._left()
        unchanged = {name for name in self.names if torch.equal(present[name], self._own[name])}
        left |= dict.fromkeys(unchanged, 1.0)
        plain = {name: _rebased(name, present[name], left[name], self._own, self._average) for name in self.names}
        for name, twin in self._emas(present, self._own, left).items():
            # Its decay is unknown, so what it holds of the own statistics cannot be taken out.
            plain[name] = plain[twin] if torch.equal(present[name], present[twin]) else self._average[name]
        self._write(plain)

    @contextmanager
    def round(self) -> Iterator[None]:
        """Follow a round's training, whose first forward pass or step gets the averaged statistics back."""
        self._watched = set(map(id, self._model.modules()))
        self._uncounted = {id(layer) for layer in self._layers.values() if isinstance(layer, _InstanceNorm)}
        if self._shows_own or self._uncounted:
            self._hook.add()
        self._awaits_step = set(map(id, self._model.parameters()))
        self._has_trained = False
        writes = sum(map(_writes_to, self._model.parameters()))
        _before_steps().add(self._before_step)
        _before_momenta().add(self._before_momentum)
        try:
            yield
        finally:
            _before_steps().remove(self._before_step)
            _before_momenta().remove(self._before_momentum)
            self._hook.remove()
        self._has_trained |= writes != sum(map(_writes_to, self._model.parameters()))
        self.show_average()  # A CUDA graph calls no hook at all.

    def own_after_round(self) -> dict[str, RawTensor] | None:
        """Return the site's statistics after `round`; None if it has not trained at all, or has diverged."""
        buffers = self._buffers()
        trained = _copied(buffers)
        if not self._has_trained and all(torch.equal(trained[name], self._average[name]) for name in self.names):
            return None
        left = self._left()
        own = {name: _rebased(name, trained[name], left[name], self._average, self._own) for name in self.names}
        emas = self._emas(trained, self._average, left)
        for name, layer in self._layers.items():
            if not torch.equal(trained[name], self._average[name]):
                self.initial_shares[name] = self.initial_shares.get(name, 1.0) * left[name]
            elif layer.training and not left[name]:  # This round has skipped it, as stochastic depth does.
                own[name] = self._own[name]
        own |= {name: own[twin] for name, twin in emas.items()}  # An EMA forgets the average too slowly.
        own = {name: own[name].to(buffer.dtype) for name, buffer in buffers.items()}
        if not all(each.isfinite().all() for each in own.values()):
            return None
        return {name: raw_of(each) for name, each in own.items()}

    def _emas(self, present: _Values, start: _Values, left: Mapping[str, float]) -> dict[str, str]:
        """Return the twins that follow another layer. A teacher's statistics stay, or come from its own passes."""
        entries = unwrapped(self._model)._modules
        emas = {}
        for name, twin in self._twins.items():
            entry = entries[_entry(self._paths[name])]
            # An EMA may also average or copy the count of batches. Within one module, `eval` is no sign of that.
            is_at_rest = isinstance(self._model, Modules) and not getattr(self._layers.get(name), "training", False)
            follows = not left[name] or is_at_rest or (isinstance(entry, AveragedModel) and entry.use_buffers)
            if follows and present[twin].shape == present[name].shape and not torch.equal(present[name], start[name]):
                emas[name] = twin
        return emas

    def _before_step(self, optimizer: Optimizer) -> None:
        held = (id(each) for group in optimizer.param_groups for each in group["params"])
        if self._awaits_step and (stepped := self._awaits_step.intersection(held)):
            self._awaits_step -= stepped
            self._stepped |= stepped
            self._has_trained = True
            self.show_average()  # A compiled model calls no forward hook, and an EMA follows its statistics next.

    def _before_forward(self, module: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or not module.training or id(module) not in self._watched:
            return
        if torch.is_grad_enabled():
            self.show_average()
            if not self._uncounted:
                self._hook.remove()
        if id(module) in self._uncounted:
            self._passes[id(module)] += 1

    def _before_momentum(self, layer: nn.Module) -> None:
        """Account for a layer's passes so far, since a schedule or sharpness-aware training sets another momentum."""
        for name in self._names_of_layer.get(id(layer), ()):
            count = self._count_of(layer)
            if (left := self._left_of(name, count)) is not None:
                self._left_before[name] = left
                self._counts[name] = count

    def _left(self) -> dict[str, float]:
        """Return the share of the loaded value in each statistic. It is 0 without passes, as in `eval` mode."""
        of_layers = {name: self._left_of(name, count) or 0.0 for name, count in self._present_counts().items()}
        return dict.fromkeys(self.names, 0.0) | of_layers

    def _left_of(self, name: str, count: int) -> float | None:
        """Return that share for a layer that has counted so many passes; None if it has made none since."""
        before = self._counts.get(name, count)
        if count <= before:
            return self._left_before.get(name)
        momentum = getattr(self._layers[name], "momentum", _USUAL_MOMENTUM)
        # With `momentum=None`, batch norm takes the mean over all batches so far.
        left: float = before / count if momentum is None else (1 - momentum) ** (count - before)
        return self._left_before.get(name, 1.0) * left

    def _present_counts(self) -> dict[str, int]:
        counters = {name: each.num_batches_tracked for name, each in self._layers.items() if _has_counter(each)}
        counts = dict(zip(counters, map(int, to_cpu(list(counters.values()))), strict=True))
        return {name: counts[name] if name in counts else self._count_of(each) for name, each in self._layers.items()}

    def _count_of(self, layer: Any) -> int:
        if _has_counter(layer):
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


@cache
def _before_steps() -> set[Callable[[Optimizer], None]]:
    """Return the functions to call before any optimizer's step. The hook stays, as another thread may be in a step."""
    functions: set[Callable[[Optimizer], None]] = set()

    def call(optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling():
            for function in tuple(functions):
                function(optimizer)

    register_optimizer_step_pre_hook(call)
    return functions


@cache
def _before_momenta() -> set[Callable[[nn.Module], None]]:
    """Return the functions to call with a norm layer whose momentum is about to be set. A hook would slow each pass."""
    functions: set[Callable[[nn.Module], None]] = set()

    class Momentum:
        """Without a `__get__`, reading goes straight to the layer's own attribute."""

        def __set__(self, layer: nn.Module, value: float | None) -> None:
            if not torch.compiler.is_compiling():
                for function in tuple(functions):
                    function(layer)
            vars(layer)["momentum"] = value

    _NormBase.momentum = Momentum()  # type: ignore[assignment]
    return functions


def _writes_to(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _is_norm(layer: nn.Module | None) -> bool:
    return isinstance(layer, _BatchNorm | _InstanceNorm) or getattr(layer, "original_name", None) in _SCRIPTED


def _twins_in(root: nn.Module, name_of_path: Mapping[str, str], stepped: Collection[int]) -> dict[str, str]:
    """Return, for each statistic of a child that is not trained, such as an EMA, that of a trained one."""
    parameters = {path: each for path, each in root.named_parameters(remove_duplicate=False) if each.requires_grad}
    trained = {_entry(path) for path, each in parameters.items() if id(each) in stepped}
    # Many an EMA leaves `requires_grad` on, so that decides only if no optimizer is known.
    trained = trained or set(map(_entry, parameters))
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


def _has_counter(layer: Any) -> bool:
    return not isinstance(layer, _InstanceNorm) and layer.num_batches_tracked is not None


def _copied(buffers: _Values) -> _Values:
    copies = to_cpu(list(buffers.values()))
    return {name: copy.to(torch.float64, copy=True) for name, copy in zip(buffers, copies, strict=True)}


def _rebased(name: str, end: Tensor, left: float, start: _Values, other: _Values) -> Tensor:
    """Return the statistic that would have come of `other` in place of `start`."""
    of_batches = end - left * start[name]
    if name.endswith("var"):  # Rounding can make a small variance negative.
        of_batches = of_batches.clamp(min=0)
    return of_batches + left * other[name]
