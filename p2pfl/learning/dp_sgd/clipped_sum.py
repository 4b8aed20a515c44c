"""Clips gradients of single examples, and adds them exactly, in integers. All stays on their device, and nothing waits.

No term is longer than the clip. A norm is computed in float32 only over `_BLOCK` values, so in any order of summation
it is off by less than (`_BLOCK` / 2 + 2) 2^-24 of itself. Scaling rounds twice more, and `_MARGIN` covers all that.
The norm of these norms is taken in float64. Without that type it is taken in blocks again, and each of the at most
`_LEVELS` levels gets such a margin, which also covers the few further roundings of the scale.
Squares that underflow are nothing beside the smallest clip, 1e-9. Rounding toward zero then lengthens nothing.
For gradients that come as factors, see `integer_factors`.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor
from torch.linalg import vector_norm

from p2pfl.learning.dp_sgd.arithmetic import dropped, has_exact_products, indices_on, piece_size, zeroed
from p2pfl.learning.dp_sgd.factors import Factors
from p2pfl.learning.dp_sgd.integer_factors import IntegerFactors
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS

MAX_PLACES = 2**9 - 1
"""The most examples that are added at a time. Their sum fits into int32, and that of their factors into float64."""
_UNITS = 2**22
"""The integer that stands for the clip, until the sum is complete."""
_BLOCK = 256
_MARGIN = _BLOCK * 2.0**-24
_LEVELS = 6
"""Enough for 2^40 blocks."""
_MAX_WAITING = 1 << 24
"""So many values of factors are kept at most: 128 MiB."""
_PIECE = 1 << 16
_PRODUCT_PIECE = 1 << 19


class ClippedSum:
    """A sum of gradients of these parameters, each cut to the L2 norm `clip`."""

    def __init__(self, parameters: Sequence[Tensor], clip: float) -> None:
        self._clip = clip
        self._device = parameters[0].device
        self._dtype = torch.float64 if has_exact_products(self._device) else torch.float32
        sizes = [parameter.numel() for parameter in parameters]
        self._total = torch.zeros(sum(sizes), dtype=torch.int64, device=self._device)
        self._totals = self._total.split(sizes)
        self._piece = piece_size(self._device, _PIECE)
        # The last examples are summed in int32, which halves the traffic to memory.
        self._recent: dict[int, Tensor] = {}
        self._recent_count = 0
        self._waiting: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """Their integer factors, which one product of matrices will sum."""
        self._waiting_values = 0

    def add(
        self, gradients: Sequence[Tensor | Factors], losses: Tensor, places: Sequence[int], ratios: Tensor | None = None
    ) -> Tensor:
        """Add the examples at some places of a batch, unless their loss or gradient is not finite.

        Args:
            gradients: for each parameter, [n, *its shape], or its factors.
            losses: [n].
            places: different indices below n.
            ratios: a gradient is scaled as if it were so many times as long, [n]. Only finite ones above 1 count.

        Returns:
            How many were added, as a scalar on the device.
        """
        parts = {
            index: each.reshape(len(losses), -1).float()
            for index, each in enumerate(gradients)
            if isinstance(each, Tensor)
        }
        factors = {index: each for index, each in enumerate(gradients) if isinstance(each, Factors)}
        # Norms and scales are computed at all places, so that their last bits do not depend on how many are taken.
        norms = self._norms(parts.values()) if parts else losses.new_zeros(len(losses), dtype=self._dtype)
        count = self._add_some(parts, factors, norms, losses, places[:MAX_PLACES], ratios)
        for first in range(MAX_PLACES, len(places), MAX_PLACES):
            count += self._add_some(parts, factors, norms, losses, places[first : first + MAX_PLACES], ratios)
        return count

    def _add_some(
        self,
        parts: Mapping[int, Tensor],
        of_factors: Mapping[int, Factors],
        norms: Tensor,
        losses: Tensor,
        places: Sequence[int],
        ratios: Tensor | None,
    ) -> Tensor:
        """Add up to `MAX_PLACES` examples, given the norms of their whole `parts` at all places."""
        if self._recent_count + len(places) > MAX_PLACES:
            self._carry()
        self._recent_count += len(places)
        rows = indices_on(self._device, places)
        factored = {index: IntegerFactors(each, rows) for index, each in of_factors.items()}
        if factored:
            squares = norms.square().index_select(0, rows)
            for each in factored.values():
                squares += each.squares
            norms = norms.index_copy(0, rows, squares).sqrt_()
        if ratios is not None:
            norms = norms * ratios.to(norms).nan_to_num(nan=1.0, posinf=1.0).clamp(min=1.0)
        is_finite = (norms + 0 * losses.float() < math.inf).index_select(0, rows)  # 0 times an infinite loss is nan.
        is_dropped = dropped(is_finite)
        margin = _MARGIN if self._dtype == torch.float64 else _LEVELS * _MARGIN
        room = 1 - margin - math.hypot(*(each.slack for each in factored.values())) / CLIP_UNITS
        scales = torch.full_like(norms, room).div_(norms.clamp(min=self._clip)).index_select(0, rows)
        factors = (_UNITS * scales).float()
        if len(losses) == 1:
            self._add_one(parts, factors, is_dropped)
        else:
            self._add_many(parts, rows, factors[:, None], is_dropped)
        for index, integers in factored.items():
            pair = integers.scaled(CLIP_UNITS * scales, is_dropped)
            self._waiting.setdefault(index, []).append(pair)
            self._waiting_values += pair[0].numel() + pair[1].numel()
        if self._waiting_values > min(len(self._total), _MAX_WAITING):
            self._multiply()
        return is_finite.sum()

    def total(self) -> Tensor:
        """Return the sum, int64 [values of all parameters], in which `CLIP_UNITS` stands for the clip."""
        self._carry()
        return self._total

    def _norms(self, parts: Iterable[Tensor]) -> Tensor:
        norms = torch.cat([each for part in parts for each in _block_norms(part)], dim=1)
        if self._dtype == torch.float64:
            return vector_norm(norms.double(), dim=1)  # type: ignore[no-any-return]
        while norms.shape[1] > 1:
            norms = torch.cat(_block_norms(norms), dim=1)
        return norms[:, 0]

    def _add_one(self, parts: Mapping[int, Tensor], factor: Tensor, is_dropped: Tensor | None) -> None:
        """Add a batch of one, as large models have."""
        for index, part in parts.items():
            for total, piece in self._pieces(self._recent_of(index), part[0]):
                total.add_(zeroed(piece.mul(factor), is_dropped).int())

    def _add_many(self, parts: Mapping[int, Tensor], rows: Tensor, factors: Tensor, is_dropped: Tensor | None) -> None:
        for index, part in parts.items():
            scaled = zeroed(part.index_select(0, rows).mul_(factors), is_dropped)
            self._recent_of(index).add_(scaled.int().sum(0, dtype=torch.int32))

    def _pieces(self, total: Tensor, values: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
        if len(total) <= self._piece:
            return [(total, values)]
        return zip(total.split(self._piece), values.split(self._piece), strict=True)

    def _recent_of(self, index: int) -> Tensor:
        if index not in self._recent:
            self._recent[index] = torch.zeros_like(self._totals[index], dtype=torch.int32)
        return self._recent[index]

    def _multiply(self) -> None:
        for index, pairs in self._waiting.items():
            slopes, inputs = pairs[0] if len(pairs) == 1 else map(torch.cat, zip(*pairs, strict=True))
            rows = max(1, piece_size(self._device, _PRODUCT_PIECE) // inputs.shape[1])
            totals = self._totals[index].view(-1, inputs.shape[1])
            for total, piece in zip(totals.split(rows), slopes.T.split(rows), strict=True):
                total.add_((piece @ inputs).long())
        self._waiting.clear()
        self._waiting_values = 0

    def _carry(self) -> None:
        self._multiply()
        for index, recent in self._recent.items():
            for total, piece in self._pieces(self._totals[index], recent):
                total.add_(piece, alpha=CLIP_UNITS // _UNITS)
        self._recent.clear()
        self._recent_count = 0


class PlainSum:
    """A sum without clipping, for a trial's baseline without DP. `total` is [values of all parameters]."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        device = parameters[0].device
        dtype = torch.float64 if has_exact_products(device) else torch.float32
        self.total = torch.zeros(sum(each.numel() for each in parameters), dtype=dtype, device=device)
        self._totals = self.total.split([each.numel() for each in parameters])

    def add(
        self, gradients: Sequence[Tensor | Factors], losses: Tensor, places: Sequence[int], _: Tensor | None
    ) -> Tensor:
        """See `ClippedSum.add`."""
        rows = indices_on(self.total.device, places)
        parts = [part for each in gradients for part in (each[:2] if isinstance(each, Factors) else [each])]
        sums = torch.stack([losses.float(), *(part.reshape(len(losses), -1).float().sum(1) for part in parts)]).sum(0)
        is_finite = sums.isfinite().index_select(0, rows)
        is_dropped = dropped(is_finite)

        def taken(values: Tensor) -> Tensor:
            return zeroed(values.index_select(0, rows), is_dropped)

        for total, each in zip(self._totals, gradients, strict=True):
            if isinstance(each, Factors):
                part = taken(each.slopes).flatten(0, 1).T @ each.unfold(taken(each.inputs)).flatten(0, 1)
            else:
                part = taken(each).float().sum(0)
            total.add_(part.flatten())
        return is_finite.sum()


def _block_norms(values: Tensor) -> list[Tensor]:
    """Return the norms of the blocks in each row of [n, size], as tensors [n, blocks]."""
    blocks, rest = divmod(values.shape[1], _BLOCK)
    norms = []
    if blocks:
        norms.append(vector_norm(values.unfold(1, _BLOCK, _BLOCK), dim=2))
    if rest:
        norms.append(vector_norm(values[:, -rest:], dim=1, keepdim=True))
    return norms
