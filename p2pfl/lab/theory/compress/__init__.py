"""Lossy compression of model vectors: what is sent, what a receiver makes of it, and exactly how many bytes it takes.

A compressor works on the vectors of many peers at once, one per row, and keeps no state between vectors. Error feedback
needs a residual from round to round; the caller keeps it.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.compress.base import FLOAT, Codec, Compressor, Floats, Identity, Parts
from p2pfl.lab.theory.compress.low_rank import LowRank
from p2pfl.lab.theory.compress.quantize import Quantize, SignNorm
from p2pfl.lab.theory.compress.sparse import RandK, TopK

__all__ = [
    "COMPRESSORS",
    "FLOAT",
    "Codec",
    "Compressor",
    "Floats",
    "Identity",
    "LowRank",
    "Parts",
    "Quantize",
    "RandK",
    "SignNorm",
    "TopK",
    "compressor",
]

COMPRESSORS: Mapping[str, type[Codec]] = MappingProxyType(
    {kind.name: kind for kind in (Identity, RandK, TopK, Quantize, SignNorm, LowRank)}
)
"""Compressors by the name that scenarios use. Their options are the fields of the dataclass, except `shapes`."""


def compressor(name: str, shapes: Sequence[tuple[int, ...]], **options: object) -> Codec:
    """Make a compressor for vectors that hold tensors of the given shapes one after another.

    Options that this compressor does not have are ignored.

    Raises:
        InvalidConfig: the name is unknown, or an option is out of range.
    """
    if name not in COMPRESSORS:
        raise InvalidConfig(f"unknown compressor {name!r}; choose one of {', '.join(COMPRESSORS)}")
    fields = [field.name for field in dataclasses.fields(cast(Any, COMPRESSORS[name]))]
    return COMPRESSORS[name](
        **{key: value for key, value in (options | {"shapes": tuple(shapes)}).items() if key in fields}
    )
