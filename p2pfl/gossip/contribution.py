"""What the charter says of one member's part in a sum: its weight, its noise, and how many others are in the sum.

A weight is the member's number of samples divided by `averaging.samples_max`, but at least `averaging.alpha_min`. The
charter may allow only a few weights, its *weight classes*, so that a weight does not reveal the exact number.
"""

import math

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import Noise
from p2pfl.core.terms import AveragingTerms
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, weight_of
from p2pfl.gossip.round.rules import min_masked


def weight_for(averaging: AveragingTerms, samples: int) -> int:
    """Return the weight of a member that trains on so many samples, in units of 1 / WEIGHT_ONE.

    With weight classes it is the nearest of them, by ratio.

    Raises:
        InvalidConfig: the member has more samples than the charter allows.
    """
    if averaging.weights == "equal" or averaging.samples_max is None:
        return WEIGHT_ONE
    if samples > averaging.samples_max:
        raise InvalidConfig(
            f"this peer trains on {samples} samples, and averaging.samples_max in the charter is "
            f"{averaging.samples_max}; agree on a charter with a larger number, or use fewer samples"
        )
    exact = weight_of(samples, averaging.samples_max, averaging.alpha_min)
    classes = class_weights(averaging)
    if not classes:
        return exact
    return min(classes, key=lambda weight: abs(math.log(weight / exact)))


def class_weights(averaging: AveragingTerms) -> tuple[int, ...]:
    """Return the weight classes in units of 1 / WEIGHT_ONE; none if weights are exact.

    They fall from 1 to `alpha_min` in equal ratios: three classes down to 0.01 are 1, 0.1 and 0.01.
    """
    if averaging.weights == "equal" or averaging.weight_classes is None:
        return ()
    steps = averaging.weight_classes - 1
    return tuple(max(1, round(averaging.alpha_min ** (step / steps) * WEIGHT_ONE)) for step in range(steps + 1))


def min_weight(averaging: AveragingTerms) -> int:
    """Return the smallest weight that a member may have, in units of 1 / WEIGHT_ONE."""
    return weight_for(averaging, 0)


def min_survivors(charter: Charter) -> int:
    """Return the fewest members that a masked sum may have under a charter."""
    fewest = min_masked(charter.averaging.colluders)
    if charter.sums_need_all:
        fewest = max(fewest, charter.size)
    return fewest if charter.privacy is None else max(fewest, charter.privacy.survivors or 0)


def noise_of(charter: Charter) -> Noise | None:
    """Return the noise that each member adds to its update; None if the charter asks for none.

    Only the noise of honest members counts, because colluders can subtract their own.
    """
    privacy = charter.privacy
    if privacy is None or privacy.noise is None:
        return None
    honest = min_survivors(charter) - charter.averaging.colluders
    return Noise(charter.training.clip_norm, privacy.noise, honest)
