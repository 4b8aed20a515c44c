"""The simulator's aggregation rules by name. `rules/` has their code.

A *rule* is how a peer combines its own vector with those of its neighbors. In place of the weighted mean, it limits the
influence of attackers' vectors. Most rules compare single vectors. They cannot be used with *masks*, which reveal sums
only; see `verify_masks`.
"""

import dataclasses
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.rules.by_coordinate import CoordinateMedian, MedianOfGroups, TrimmedMean
from p2pfl.lab.theory.rules.by_distance import GeometricMedian, Krum, MultiKrum
from p2pfl.lab.theory.rules.clipping import NormChecked, SelfCenteredClipping
from p2pfl.lab.theory.rules.rule import (
    TOLERANCE,
    Floats,
    Mean,
    Pool,
    Rule,
    Weights,
)

__all__ = [
    "RULES", "TOLERANCE", "CoordinateMedian", "Floats", "GeometricMedian", "Krum", "Mean", "MedianOfGroups",
    "MultiKrum", "NormChecked", "Pool", "Rule", "SelfCenteredClipping", "TrimmedMean", "Weights", "rule",
    "verify_masks",
]  # fmt: skip

RULES: Mapping[str, type[Rule]] = MappingProxyType(
    {
        kind.name: kind
        for kind in (
            Mean,
            SelfCenteredClipping,
            CoordinateMedian,
            TrimmedMean,
            Krum,
            MultiKrum,
            GeometricMedian,
            MedianOfGroups,
            NormChecked,
        )
    }
)
"""Rules by the name that scenarios use. Their options are the fields of the dataclass."""


def rule(name: str, **options: object) -> Rule:
    """Make a rule. Options that it does not have are ignored.

    Raises:
        InvalidConfig: the name is unknown, or an option is out of range.
    """
    if name not in RULES:
        raise InvalidConfig(f"unknown rule {name!r}; choose one of {', '.join(RULES)}")
    fields = [field.name for field in dataclasses.fields(cast(Any, RULES[name]))]
    return RULES[name](**{key: value for key, value in options.items() if key in fields})


def verify_masks(chosen: Rule, *, masks: bool) -> None:
    """Check that a rule works with masks, if they are on.

    Raises:
        InvalidConfig: the rule compares single updates, which masks hide.
    """
    if masks and chosen.needs_individual_updates:
        raise InvalidConfig(
            f"{chosen.name} compares single updates, which masks hide; choose {NormChecked.name} or "
            f"{MedianOfGroups.name}, or set masks to off"
        )
