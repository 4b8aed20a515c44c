"""Keeps a label, an index or a probability that is out of range from a device's kernels.

On CUDA it would trip an assertion in the kernel, after which the process cannot use the device. One example would then
end a training, which other members see. The checks sit below torch's functions and below `vmap`, where the many ways to
write a lookup or a loss have become a few operations.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch._C import DispatchKey
from torch.utils._python_dispatch import TorchDispatchMode

OUT_OF_RANGE = "a label, an index or a probability is out of range"
_Arguments = Mapping[str, Any]
_Rule = Callable[[_Arguments], dict[str, Any]]
"""Gets an operation's arguments by name, and returns some of them with valid values in place of all others."""


class RangeChecks(TorchDispatchMode):
    """Raises `IndexError` where a CPU's kernel would raise, for which it waits for the device.

    With `flags`, it replaces those values instead, and appends a scalar that says whether there was any. The caller
    must drop all that was computed under a true flag. Autograd saves the values as they were, so the backward pass
    needs these checks too.
    """

    supports_higher_order_operators = True

    def __init__(self, flags: list[Tensor] | None = None) -> None:
        super().__init__()
        self._flags = flags

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name, defaults = _described(func)
        if name in _COMPOSITE and func.has_kernel_for_dispatch_key(DispatchKey.CompositeImplicitAutograd):
            with self:
                return func._op_dk(DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        if name not in _RULES:
            return func(*args, **kwargs)
        given = defaults | dict(zip(defaults, args, strict=False)) | kwargs
        valid = _RULES[name](given)
        for key, values in valid.items():
            pairs = zip(given[key], values, strict=True) if isinstance(values, list) else [(given[key], values)]
            for old, new in pairs:
                if new is not old:
                    self._note((new != old).any())
        given |= valid
        return func(*islice(given.values(), len(args)), **{key: given[key] for key in kwargs})

    def _note(self, is_out_of_range: Tensor) -> None:
        if self._flags is not None and not is_out_of_range.is_cpu:
            self._flags.append(is_out_of_range)
        elif is_out_of_range:
            raise IndexError(OUT_OF_RANGE)


@contextmanager
def checks_on_device(flags: list[Tensor] | None = None) -> Iterator[None]:
    """Do `RangeChecks`. Torch runs no compiled code under them, and with `fullgraph=True` it would raise for that."""
    with torch.compiler.set_stance("force_eager"), RangeChecks(flags):
        yield


@contextmanager
def checks_on_cpu() -> Iterator[None]:
    """Check only the loss CTC, whose kernel would leave its memory. A CPU's others raise, and the checks are slow."""
    original = torch.ctc_loss

    def checked(*args: Any, **kwargs: Any) -> Tensor:
        with RangeChecks():
            return original(*args, **kwargs)

    torch.ctc_loss = checked
    try:
        yield
    finally:
        torch.ctc_loss = original


@cache
def _described(operation: Any) -> tuple[str, dict[str, Any]]:
    """Return the name that an operation shares with its variant in place, and the defaults of all arguments."""
    if not hasattr(operation, "_schema"):  # such as `cond`
        return "", {}
    return operation._opname.rstrip("_"), {each.name: each.default_value for each in operation._schema.arguments}


def _within(indices: Tensor, size: int, *, from_end: bool = False) -> Tensor:
    if not size and indices.numel():
        raise IndexError(OUT_OF_RANGE)
    return indices.clamp(-size if from_end else 0, size - 1)


def _size(tensor: Tensor, dim: int) -> int:
    return tensor.shape[dim] if tensor.ndim else 1


def _along_dimension(given: _Arguments, *, from_end: bool = False) -> dict[str, Any]:
    return {"index": _within(given["index"], _size(given["self"], given["dim"]), from_end=from_end)}


def _flat(given: _Arguments) -> dict[str, Any]:
    return {"index": _within(given["index"], given["self"].numel(), from_end=True)}


def _subscripts(given: _Arguments) -> dict[str, Any]:
    valid = []
    dim = 0
    for index in given["indices"]:
        is_mask = index is not None and index.dtype in (torch.bool, torch.uint8)
        valid.append(index if index is None or is_mask else _within(index, given["self"].shape[dim], from_end=True))
        dim += index.ndim if is_mask else 1
    return {"indices": valid}


def _tokens(given: _Arguments) -> dict[str, Any]:
    size = given["num_weights"] if "num_weights" in given else len(given.get("weight", given.get("self")))
    valid = {"indices": _within(given["indices"], size)}
    if "offsets" in given and len(given["offsets"]):  # The first is 0, and none is below the one before it.
        offsets = given["offsets"].clamp(0, len(given["indices"]))
        valid["offsets"] = torch.cat([torch.zeros_like(offsets[:1]), offsets[1:]]).cummax(0).values
    return valid


def _labels(given: _Arguments) -> dict[str, Any]:
    scores, target = given.get("self"), given["target"]
    if target.is_floating_point():
        return {}
    classes = len(given["linear_weight"]) if scores is None else scores.shape[min(1, scores.ndim - 1)]
    labels = _within(target.long(), classes).to(target.dtype)
    if "ignore_index" in given:
        labels = labels.where(target.long() != given["ignore_index"], target)
    return {"target": labels}


def _label_lists(given: _Arguments) -> dict[str, Any]:
    return {"target": given["target"].clamp(-1, _size(given["self"], -1) - 1)}


def _transcripts(given: _Arguments) -> dict[str, Any]:
    targets = given["targets"]
    labels = _within(targets, given["log_probs"].shape[-1])
    if targets.ndim == 2:  # The padding is not read, and may be any number.
        lengths = torch.as_tensor(given["target_lengths"], device=targets.device).reshape(-1, 1)
        labels = labels.where(torch.arange(targets.shape[1], device=targets.device) < lengths, targets)
    return {"targets": labels}


def _filled_places(given: _Arguments) -> dict[str, Any]:
    mask, _ = torch.broadcast_tensors(given["mask"], given["self"])
    return {"mask": given["mask"] & (mask.sum() <= given["source"].numel())}


def _repeats(given: _Arguments) -> dict[str, Any]:
    repeats, size = given["repeats"], given["output_size"]
    if size is None:  # Then torch waits, and checks them itself.
        return {}
    only_first = torch.zeros_like(repeats)
    only_first[:1].fill_(size)
    return {"repeats": repeats.where((repeats == repeats.clamp(0, size)).all() & (repeats.sum() == size), only_first)}


def _pooled(given: _Arguments) -> dict[str, Any]:
    return {"indices": _within(given["indices"], math.prod(given["output_size"]))}


def _probabilities(*names: str) -> _Rule:
    return lambda given: {name: given[name].nan_to_num(0).clamp(0, 1) for name in names}


def _coins(given: _Arguments) -> dict[str, Any]:
    if "p" not in given:
        return _probabilities("self")(given)
    return _probabilities("p")(given) if isinstance(given["p"], Tensor) else {}


def _rates(given: _Arguments) -> dict[str, Any]:
    return {"self": given["self"].nan_to_num(0, 0, 0).clamp(min=0)}


def _shares(given: _Arguments) -> dict[str, Any]:
    shares = _rates(given)["self"]
    return {"self": shares.where(shares.sum(-1, keepdim=True) > 0, 1)}


def _assertion(given: _Arguments) -> dict[str, Any]:
    return {"self": given["self"].where(given["self"] != 0, torch.ones_like(given["self"]))}


_OPERATIONS: dict[_Rule, str] = {
    _along_dimension: "gather scatter scatter_add scatter_reduce index_select index_add index_copy index_reduce",
    partial(_along_dimension, from_end=True): "index_fill",
    _flat: "take put",
    _subscripts: "index index_put _index_put_impl",
    _tokens: "embedding embedding_renorm _embedding_bag _embedding_bag_forward_only embedding_dense_backward "
    "_embedding_bag_backward _embedding_bag_per_sample_weights_backward",
    _labels: "nll_loss_forward nll_loss2d_forward multi_margin_loss nll_loss_backward nll_loss2d_backward "
    "multi_margin_loss_backward _linear_cross_entropy_batch_chunked _linear_cross_entropy_batch_chunked_no_reduction",
    _label_lists: "multilabel_margin_loss_forward multilabel_margin_loss_backward",
    _transcripts: "_ctc_loss _ctc_loss_backward _cudnn_ctc_loss",
    _filled_places: "masked_scatter",
    _repeats: "repeat_interleave",
    _pooled: "max_unpool2d max_unpool3d",
    _probabilities("self", "target"): "binary_cross_entropy",
    _coins: "bernoulli",
    _rates: "poisson",
    _shares: "multinomial",
    _assertion: "_assert_async",
}
_RULES = {name: rule for rule, names in _OPERATIONS.items() for name in names.split()}
_COMPOSITE = frozenset({
    "cross_entropy_loss", "nll_loss", "nll_loss_nd", "nll_loss2d", "multilabel_margin_loss", "embedding_bag", "one_hot",
    "take_along_dim", "ctc_loss", "repeat_interleave",
})  # fmt: skip
"""These consist of those operations, but arrive whole under `torch.inference_mode`."""
