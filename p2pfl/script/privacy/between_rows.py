"""Finds a trainer's loss that is not made of one term for each row, and that DP-SGD would so change in silence.

With such terms, the gradient of the batch (a, b, c) is the mean of those of (a, a, a), (b, b, b) and (c, c, c), whether
they are summed or averaged, and with any penalty on the weights. The rows are synthetic, so no row's values decide on a
refusal. Two of them share a label, since a triplet loss and Cox's partial likelihood may otherwise have no term.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Literal

import torch
from torch import Tensor, nn
from torch.linalg import vector_norm

from p2pfl.learning.dp_sgd.dataset_gradients import own_loss
from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel, in_mode
from p2pfl.learning.nested import Nested, on_tensors, tensors
from p2pfl.learning.seeding import seeded
from p2pfl.learning.tensors.copies import send

Coupling = Literal["none", "weights", "terms"]
"""How rows depend on each other: not at all, by weights that are divided by their sum, or by common terms."""
_TOLERANCE = 0.05
"""The share of a gradient that rounding may cause, also in bfloat16. A guess."""


def coupling_of(model: nn.Module, row: Nested) -> Coupling:
    """Examine a model that returns its loss. Of `row`, its arguments for a batch of one, only the shapes are read."""
    parameters = [each for each in model.parameters() if each.requires_grad]
    if any(tensor.shape[:1] != (1,) for tensor in tensors(row)):
        return "none"  # Its rows are not along the first dimension.
    device = parameters[0].device
    made_up = [on_tensors(partial(_made_up, number, device), row) for number in range(3)]
    # A model may reject synthetic rows. `PrivateRounds` reports one that fails for all rows.
    with suppress(Exception), in_mode(model, training=False):
        isolated = IsolatedModel(model, parameters, own_loss)

        def gradient(*rows: Nested, seed: int = 0) -> Tensor:
            with seeded(seed, device):
                gradients, _, _ = isolated.gradient((_joined(*rows), None))
            return torch.cat([part.flatten().float() for part in gradients])

        mixed = gradient(*made_up)
        if not mixed.isfinite().all() or not mixed.any():
            return "none"
        if not any(gradient(each).any() for each in made_up):  # as with a contrastive loss
            return "terms"
        if _differs(mixed, gradient(*made_up, seed=1)):  # A random loss cannot be compared.
            return "none"
        return _coupling_in(mixed, torch.stack([gradient(each, each, each) for each in made_up]))
    return "none"


def _coupling_in(mixed: Tensor, pure: Tensor) -> Coupling:
    """Compare the gradient of different rows, [values], with those of equal ones, [3, values]."""
    if vector_norm(pure.nan_to_num(), dim=1).max() < _TOLERANCE * vector_norm(mixed):  # No mean of them is so long.
        return "terms"
    limit = _TOLERANCE * max(vector_norm(pure, dim=1).max(), vector_norm(mixed))
    if not pure.isfinite().all() or vector_norm(mixed - pure.mean(0)) <= limit:
        return "none"
    products = (pure @ pure.T).cpu().double()
    weights = torch.linalg.pinv(products, rtol=1e-6) @ (pure @ mixed).cpu().double()
    return "terms" if vector_norm(mixed - weights.to(pure) @ pure) > limit else "weights"


def _differs(one: Tensor, other: Tensor) -> bool:
    return bool(vector_norm(one - other) > _TOLERANCE / 10 * vector_norm(one))


def _made_up(number: int, device: torch.device, like: Tensor) -> Tensor:
    """Return the values of the synthetic row 0, 1 or 2."""
    if like.is_floating_point():
        values = torch.rand(like.shape, generator=torch.Generator().manual_seed(number), device="cpu")
    elif like.numel() == 1:
        values = torch.full(like.shape, min(number, 1), device="cpu")
    else:  # The rows differ in their tokens, and no mask hides all of them.
        values = ((torch.arange(like.numel(), device="cpu") // max(number, 1) + number) % 2).reshape(like.shape)
        values[..., :2] = 1
    return send(values.to(like.dtype), device)


def _joined(first: Nested, *others: Nested) -> Nested:
    """Join batches of one row. A loader gives texts, such as the names of files, as a list with one for each row."""
    if isinstance(first, Tensor):
        return torch.cat([first, *others])
    if isinstance(first, Mapping):
        return {key: _joined(value, *(other[key] for other in others)) for key, value in first.items()}
    if not isinstance(first, tuple | list):
        raise TypeError("only tensors and texts can be joined")
    if all(isinstance(value, str) for value in first):
        return [text for batch in (first, *others) for text in batch]
    parts = list(map(_joined, first, *others, strict=True))
    return first._make(parts) if hasattr(first, "_make") else parts
