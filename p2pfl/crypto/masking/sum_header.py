"""The header of each chunk: what a masked sum reports besides the model.

A header has four 32-bit words, whatever the size of the ring's words:

1. the member's weight alpha, in units of 1 / `WEIGHT_ONE`;
2. the number 1, so that the sum must be the number of contributors if every mask was removed. The upper half of the
   word counts the members that report a loss;
3. alpha times the loss of the member's local steps;
4. alpha times the number of its local steps.

Words 3 and 4 are fixed-point numbers: a value v of at most V becomes round(v / V * floor((2^31 - 1) / members)), so no
sum overflows. The header's 16 bytes are one cipher block, so the values behind it begin at a cipher block too.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import InvalidConfig, RemoteError

HEADER_BYTES = 16
HEADER_WORD = np.dtype("<u4")
WEIGHT_ONE = 1 << 16
"""The weight of a whole member. So the weights of 65,535 members fit a word, with a precision of 5 digits."""
MAX_LOSS = 1024.0
"""The largest absolute loss that a header can report, in the unit of the task's loss. Larger losses are reported as
this. A guess: far above the loss of a model that learns, and with a resolution of 4e-6 among 8 members."""
MAX_STEPS = float(1 << 20)
"""The most local steps that a header can report. A guess, with a resolution of 0.004 steps among 8 members."""
_HAS_LOSS = 1 << 16
"""In the second word: this member reports a loss. There are fewer members than this."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """The result of one peer's local steps in a round. Under masks, others see only sums of it.

    Attributes:
        loss: the mean loss of the minibatches, in the unit of the task's loss; None if there was no step.
        steps: how many steps were made; 0 without a loss.
    """

    loss: float | None = None
    steps: int = 0


@dataclass(frozen=True, slots=True)
class Totals:
    """What the header of a sum says.

    Attributes:
        weight: the weights of all contributors together, in units of 1 / WEIGHT_ONE.
        loss: the weighted mean of their losses; None unless each of them reported a loss.
        steps: the weighted mean of their local steps; None unless each of them reported a loss.
    """

    weight: int
    loss: float | None = None
    steps: float | None = None


def weight_of(samples: int, max_samples: int, floor: float) -> int:
    """Return a peer's weight, the larger of samples / max_samples and `floor`, rounded to units of 1 / WEIGHT_ONE.

    Args:
        samples: how many samples this peer trains on.
        max_samples: the largest number of samples of any member.
        floor: the charter's smallest weight, above 0 and at most 1.

    Raises:
        InvalidConfig: the numbers contradict each other.
    """
    if not (0 <= samples <= max_samples and 0 < floor <= 1):
        raise InvalidConfig(
            f"no weight can be computed: {samples} samples, at most {max_samples} samples, a smallest weight of {floor}"
        )
    alpha = max(floor, samples / max_samples if max_samples else 0.0)
    return max(1, round(alpha * WEIGHT_ONE))


def bounded(value: float, limit: float) -> float:
    """Return the number between -limit and limit that is nearest to `value`."""
    return max(-limit, min(limit, value))


def header_of(weight: int, metrics: Metrics = Metrics(), members: int = 1) -> bytes:
    """Return the header of one member's chunks, before masking.

    Args:
        weight: the member's weight, in units of 1 / WEIGHT_ONE.
        metrics: what the member reports.
        members: the most members that can be in the sum.
    """
    if metrics.loss is None:
        return np.array([weight, 1, 0, 0], HEADER_WORD).tobytes()
    weighted_scale = _full_scale(members) * weight / WEIGHT_ONE
    loss = _fixed_point(metrics.loss, MAX_LOSS, weighted_scale)
    steps = _fixed_point(float(metrics.steps), MAX_STEPS, weighted_scale)
    return np.array([weight, 1 + _HAS_LOSS, loss, steps], HEADER_WORD).tobytes()


def _fixed_point(value: float, limit: float, scale: float) -> int:
    """Return value / limit * scale as an unsigned word; a negative number in two's complement."""
    return round(bounded(value, limit) / limit * scale) % 2**32


def read_header(total: bytes | bytearray | memoryview, contributors: int, members: int, min_weight: int = 1) -> Totals:
    """Return what the header of an unmasked sum says.

    Args:
        total: the bytes of the sum of one chunk.
        contributors: how many members are in the sum.
        members: the most members that could have been, as for `header_of`.
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.

    Raises:
        RemoteError: the header is wrong: a mask was not removed, or a member sent a wrong header.
    """
    if len(total) < HEADER_BYTES:
        raise RemoteError(f"a sum of {len(total)} bytes is shorter than its header")
    weight, counters = np.frombuffer(total, HEADER_WORD, 2).tolist()
    loss, steps = np.frombuffer(total, "<i4", 2, offset=8).tolist()
    reporters, count = divmod(counters, _HAS_LOSS)  # how many members report a loss, and how many there are
    limit = contributors * _full_scale(members) if reporters else 0
    are_possible_metrics = -limit <= loss <= limit and 0 <= steps <= limit and reporters <= contributors
    is_possible_weight = contributors * min_weight <= weight <= contributors * WEIGHT_ONE
    if count != contributors or not are_possible_metrics or not is_possible_weight:
        raise RemoteError(
            f"the sum of {contributors} chunks has a wrong header: a mask is left in it, or a member sent a wrong chunk"
        )
    if reporters < contributors:
        return Totals(weight)
    # The word `loss` is the sum of alpha * (a member's loss) / MAX_LOSS * full scale, and the alphas add up to
    # weight / WEIGHT_ONE. Dividing by both that and the full scale leaves the mean loss / MAX_LOSS. Likewise `steps`.
    unit = WEIGHT_ONE / (weight * _full_scale(members))
    return Totals(weight, loss * MAX_LOSS * unit, steps * MAX_STEPS * unit)


def _full_scale(members: int) -> int:
    """Return the most that one member adds to the word of the loss or the steps, so that the sum fits an int32."""
    return ((1 << 31) - 1) // members
