"""Compares a script's frozen base with the job's hashes. Adapters for another base would spoil the average."""

from collections.abc import Mapping

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.frozen_base import hash_of
from p2pfl.node.disk.tensor_file import PIECE_BYTES
from p2pfl.script.links.terms import Terms
from p2pfl.script.model.weights import Weights
from p2pfl.script.window import Ranks


def verify_base(weights: Weights, terms: Terms, key_of_name: Mapping[str, str], ranks: Ranks | None) -> None:
    """Raise `InvalidConfig` at all ranks if one of them has another base. Each reads one whole tensor at a time."""
    if not terms.base:
        return
    _verify_ties(weights, terms, key_of_name)
    names = sorted(terms.base)
    differs = np.zeros(len(names), np.int64)
    other_dtypes = {}
    for place, tensor in enumerate(weights.each_whole([key_of_name[name] for name in names])):
        dtype, shape, digest = terms.base[names[place]]
        pieces = (tensor.data[at : at + PIECE_BYTES].data for at in range(0, tensor.data.size, PIECE_BYTES))
        differs[place] = list(tensor.shape) != shape or hash_of(tensor.dtype, pieces) != digest
        if tensor.dtype != dtype:
            other_dtypes[place] = f", which is {tensor.dtype} here and {dtype} there"
    if ranks is not None:
        differs = np.max([each["differs"] for each in ranks.gather({"differs": differs})], axis=0)
    if differs.any():
        first = int(differs.argmax())
        raise InvalidConfig(
            f"p2pfl.join: the script's frozen base differs from the job's in {differs.sum()} of {len(names)} tensors, "
            f"first in {key_of_name[names[first]]}{other_dtypes.get(first, '')}; load the proposer's base, with the "
            "same revision, precision and quantization, and the same seed for any random part; if PiSSA or OLoRA "
            "has changed the base, load the proposer's residual base from a file"
        )


def _verify_ties(weights: Weights, terms: Terms, key_of_name: Mapping[str, str]) -> None:
    """Refuse a tie through which the job's other tensors would overwrite the base after its check."""
    tied = weights.tied()
    of_base = {tied.get(key, key): key for name, key in key_of_name.items() if name in terms.base}
    for name, key in key_of_name.items():
        if name not in terms.base and (frozen := of_base.get(tied.get(key, key))):
            raise InvalidConfig(
                f"p2pfl.join: the script's frozen base differs from the job's in that {frozen} is tied to {key}; "
                "untie them, as in the proposer's model"
            )
