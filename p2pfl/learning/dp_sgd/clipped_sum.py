"""Clips gradients of single examples, and adds them exactly, in integers. The device needs no float64.

No term is longer than the clip. A norm is computed in float32 only over `_BLOCK` values, so in any order of summation
it is off by less than (`_BLOCK` / 2 + 2) 2^-24 of itself. Scaling rounds twice more, and `_MARGIN` covers all that.
Squares that underflow are nothing beside the smallest clip, 1e-9. Rounding toward zero then lengthens nothing.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm

from p2pfl.crypto.masking.gaussian import Integers
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS, PIECE

MAX_PLACES = 256
"""The most examples in a batch. Their sum fits into int32."""
_UNITS = 2**22
"""The integer that stands for the clip, until the sum is complete."""
_BLOCK = 256
_MARGIN = _BLOCK * 2.0**-24


class ClippedSum:
    """A sum of gradients of these parameters, each cut to the L2 norm `clip`."""

    def __init__(self, parameters: Sequence[Tensor], clip: float) -> None:
        self._clip = clip
        sizes = [parameter.numel() for parameter in parameters]
        self._total: Integers = np.zeros(sum(sizes), np.int64)
        # The last examples are summed in int32, which halves the traffic to memory.
        self._recent = torch.zeros(sum(sizes), dtype=torch.int32, device=parameters[0].device)
        self._recent_count = 0
        self._parts = self._recent.split(sizes)
        self._piece = PIECE if self._recent.is_cpu else max(sizes)
        self._pieces = [part.split(self._piece) for part in self._parts]

    def add(
        self, gradients: Sequence[Tensor], losses: Tensor, places: Sequence[int], ratios: Tensor | None = None
    ) -> int:
        """Add the examples at some places of a batch, unless they are not finite. Return how many were added.

        Args:
            gradients: for each parameter, [n, *its shape].
            losses: [n].
            places: different indices below n.
            ratios: a gradient is scaled as if it were so many times as long, [n]. Only finite ones above 1 count.
        """
        if self._recent_count + len(places) > MAX_PLACES:
            self._carry()
        self._recent_count += len(places)
        parts = [gradient.reshape(len(losses), -1).float() for gradient in gradients]
        # Of all places, so that a norm's last bit does not depend on how many are taken.
        blocks = torch.cat([norms for part in parts for norms in _block_norms(part)], dim=1)
        norms = vector_norm(blocks.cpu().double(), dim=1).numpy()
        if ratios is not None:
            norms *= ratios.cpu().double().nan_to_num(nan=1.0, posinf=1.0).clamp(min=1.0).numpy()
        if len(norms) == 1:
            return self._add_one(parts, float(norms[0]), float(losses))
        is_finite = np.isfinite(norms) & np.isfinite(losses.cpu().double().numpy())
        usable = np.array(places)[is_finite[places]]
        scales = _UNITS * (1 - _MARGIN) / np.maximum(norms[usable, None], self._clip)
        rows = torch.from_numpy(usable).to(self._recent.device)
        factors = torch.from_numpy(scales.astype(np.float32)).to(self._recent.device)
        for total, part in zip(self._parts, parts, strict=True):
            total.add_(part.index_select(0, rows).mul_(factors).int().sum(0, dtype=torch.int32))
        return len(usable)

    def total(self) -> Integers:
        """Return the sum, int64 [values of all parameters], in which `CLIP_UNITS` stands for the clip."""
        self._carry()
        return self._total

    def _add_one(self, parts: Sequence[Tensor], norm: float, loss: float) -> int:
        """Add a batch of one, as large models have, in pieces that stay in the cache."""
        if not (math.isfinite(norm) and math.isfinite(loss)):
            return 0
        factor = torch.tensor(_UNITS * (1 - _MARGIN) / max(norm, self._clip), dtype=torch.float32, device="cpu")
        for totals, part in zip(self._pieces, parts, strict=True):
            pieces = part[0].split(self._piece) if len(totals) > 1 else [part[0]]
            for total, piece in zip(totals, pieces, strict=True):
                total.add_(piece.mul(factor).int())
        return 1

    def _carry(self) -> None:
        for total, recent in zip(
            torch.from_numpy(self._total).split(PIECE), self._recent.cpu().split(PIECE), strict=True
        ):
            total.add_(recent, alpha=CLIP_UNITS // _UNITS)
        self._recent.zero_()
        self._recent_count = 0


class PlainSum:
    """A sum without clipping, for a trial's baseline without DP. `total` is float64 [values of all parameters]."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.total = torch.zeros(sum(each.numel() for each in parameters), dtype=torch.float64, device="cpu")

    def add(self, gradients: Sequence[Tensor], losses: Tensor, places: Sequence[int], _: Tensor | None) -> int:
        """See `ClippedSum.add`."""
        rows = torch.cat([gradient.reshape(len(losses), -1).float() for gradient in gradients], dim=1)[list(places)]
        rows = rows[rows.sum(1).isfinite()]
        self.total += rows.sum(0).cpu()
        return len(rows)


def _block_norms(values: Tensor) -> list[Tensor]:
    """Return the norms of the blocks in each row of [n, size], as tensors [n, blocks]."""
    blocks, rest = divmod(values.shape[1], _BLOCK)
    norms = []
    if blocks:
        norms.append(vector_norm(values.unfold(1, _BLOCK, _BLOCK), dim=2))
    if rest:
        norms.append(vector_norm(values[:, -rest:], dim=1, keepdim=True))
    return norms
