"""Notices a copy of a torch model in `keep`, such as its moving average. Each member would end with another one."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from torch import nn

from p2pfl.script.modules import parts_of
from p2pfl.script.warning import Mistake

KEPT_COPY = Mistake(
    "kept-copy",
    "the {kind} in keep is a copy of the model, such as an EMA, and stays local, so it differs between members",
    'to average it, move it from keep into model={{"model": model, "ema": ema}}',
)


def kept_copy(model: nn.Module, keep: Sequence[Any]) -> Mistake | None:
    """Return the mistake if a module in `keep` has a tensor of its own for each trained parameter of a module."""
    of_model = set(model.parameters())
    trained = [Counter(each.shape for each in part.parameters() if each.requires_grad) for part in parts_of(model)]
    for kept in keep:
        if isinstance(kept, nn.Module):
            tensors = {*kept.parameters(), *kept.buffers()} - of_model
            own = Counter(each.shape for each in tensors if not nn.parameter.is_lazy(each))
            if any(shapes and shapes <= own for shapes in trained):
                return KEPT_COPY.format(kind=type(kept).__name__)
    return None
