"""Refuses the layers that cannot be trained with noise, by name and with a replacement, and holds others still."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import Tensor, nn
from torch.backends import cudnn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.fixed_values import hidden_fixed_values, moved_by_noise_in_sums
from p2pfl.learning.dp_sgd.isolated_model import in_mode
from p2pfl.learning.dp_sgd.spectral_norms import iterates

_MAX_NAMES = 5


def verify_layers(model: nn.Module, owner: str) -> None:
    """Check that no layer of a model, in training mode, mixes examples or keeps something of them.

    A frozen batch norm that is now in `eval` mode passes, because `held_still` keeps it there. One without
    parameters does not: nothing shows that it is frozen, and a new one would never normalize.

    Args:
        model: the model; its parameters do not matter, and its mode stays.
        owner: what the error calls the model.

    Raises:
        InvalidConfig: the model has such a layer.
    """
    fixed = {layer for layer in model.modules() if _is_frozen_norm(layer) and layer.affine and not layer.training}
    with in_mode(model, training=True):
        refused = {
            name: reason for name, layer in model.named_modules() if layer not in fixed and (reason := _refusal(layer))
        }
    _refuse(model, refused, f"{owner}: privacy.examples cannot train")


def verify_layers_for_sums(model: nn.Module, owner: str) -> None:
    """Check that no layer breaks under member-level DP, whose noise reaches each value of a trained parameter.

    Raises:
        InvalidConfig: the model has such a layer. `owner` is what the error calls the model.
    """
    _refuse(model, moved_by_noise_in_sums(model), f"{owner}: privacy.noise cannot train")


def _refuse(model: nn.Module, refused: dict[str, str], opening: str) -> None:
    if refused:
        reason = next(iter(refused.values()))
        names = [name or type(model).__name__ for name in refused if refused[name] == reason]
        more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
        raise InvalidConfig(f"{opening} {', '.join(names[:_MAX_NAMES])}{more}: {reason}")


@contextmanager
def held_still(model: nn.Module) -> Iterator[None]:
    """Keep frozen batch norms and spectral norms from updating their buffers, even after `model.train()`."""
    held = [layer for layer in model.modules() if layer.training and (_is_frozen_norm(layer) or iterates(layer))]
    try:
        for layer in held:
            layer.training = False
        yield
    finally:
        for layer in held:
            layer.training = True


def recurrent_on_cudnn(model: nn.Module) -> list[str]:
    """Return the names of the layers that copy their weights into one block whenever they get stand-ins for them."""
    is_acceptable: Callable[[Tensor], bool] = cudnn.is_acceptable
    return [
        name or type(layer).__name__
        for name, layer in model.named_modules()
        if isinstance(layer, nn.RNNBase) and all(map(is_acceptable, layer.parameters()))
    ]


def _is_frozen_norm(layer: nn.Module) -> bool:
    is_norm = isinstance(layer, _BatchNorm | _InstanceNorm)
    return is_norm and not any(parameter.requires_grad for parameter in layer.parameters(recurse=False))


def _refusal(layer: nn.Module) -> str:
    """Return why a layer cannot be trained with noise, and what to do; empty if it can."""
    parameters = list(layer.parameters(recurse=False))
    is_trained = any(parameter.requires_grad for parameter in parameters)
    keeps_statistics = layer.training and getattr(layer, "track_running_stats", False)
    if isinstance(layer, _BatchNorm) and (is_trained or keeps_statistics):
        if not layer.affine:
            return "batch norm mixes the examples of a batch; replace it, for example by nn.GroupNorm"
        return (
            "batch norm mixes the examples of a batch; if it is pretrained, call .requires_grad_(False).eval() on it, "
            "and otherwise replace it, for example by nn.GroupNorm"
        )
    if isinstance(layer, _InstanceNorm) and keeps_statistics:
        return "its running statistics have no noise; set track_running_stats=False"
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        if layer.max_norm is not None:
            return "max_norm rewrites the rows that an example uses, without noise; set max_norm=None"
        if layer.sparse and is_trained:
            return "with noise, no gradient is sparse; set sparse=False"
    if any(isinstance(parameter, nn.UninitializedParameter) for parameter in parameters):
        return "a lazy layer takes its size from the data; give the size, as in nn.Linear"
    return hidden_fixed_values(layer)
