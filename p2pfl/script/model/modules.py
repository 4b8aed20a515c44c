"""Makes one model of several torch modules, such as a GAN's two networks, or a model and its moving average (EMA)."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from p2pfl.learning.loading.weights import unwrapped
from p2pfl.script.model.plain_ema import PlainAverage


class Modules(nn.Module):
    """The unwrapped modules of a dict or list, which is `given`. A tensor's key begins with its module's key or index.

    An entry may also be an EMA that is a plain object, a dict or a list; or None, if an option turns it off.
    """

    def __init__(self, given: Any) -> None:
        super().__init__()
        self.given = given
        entries = dict(given.items() if isinstance(given, Mapping) else enumerate(given))
        modules = [each for each in entries.values() if isinstance(each, nn.Module)]
        for name, entry in entries.items():
            if isinstance(entry, nn.Module):
                self._modules[str(name)] = unwrapped(entry)  # `add_module` refuses names such as "train".
            elif entry is not None:
                self._modules[str(name)] = PlainAverage(given, name, modules)


def plain_averages_in(model: nn.Module) -> dict[str, PlainAverage]:
    """Return the entries of `model=` that the script has not given as modules, by name."""
    return {name: part for name, part in model.named_children() if isinstance(part, PlainAverage)}


def parts_of(model: nn.Module) -> list[nn.Module]:
    """Return the unwrapped modules that the script has given as its model."""
    return list(model.children()) if isinstance(model, Modules) else [unwrapped(model)]


def followers_in(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters of the wholly frozen ones among several modules. They are averaged, as an EMA must be."""
    if not isinstance(model, Modules):
        return set()
    trained = [part for part in model.children() if any(each.requires_grad for each in part.parameters())]
    return set(model.parameters()) - {each for part in trained for each in part.parameters()}


@contextmanager
def unfrozen(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Let these parameters count as trained in a model that is saved in this context."""
    frozen = [each for each in parameters if each.is_floating_point() and not each.requires_grad]
    for parameter in frozen:
        with torch.inference_mode(parameter.is_inference()):
            parameter.requires_grad = True
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad = False
