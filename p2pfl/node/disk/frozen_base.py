"""A *base by hash*: the large frozen tensors of a script's model, which each member brings itself. No torch.

The initial model's file lacks them. Its metadata lists their shapes and hashes under `BASE`, and so does each model
that is made from it. The term `model.base` is the SHA-256 of that list.
"""

import hashlib
import json
import math
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
from blake3 import blake3
from pydantic import Field, NonNegativeInt, TypeAdapter, ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import Sha256
from p2pfl.learning.starting_point import KINDS
from p2pfl.learning.tensors.raw_tensor import DTYPES
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.disk.tensor_file import PIECE_BYTES, file_of_tensors, open_tensors, pieces_of, tensors_in

BASE = "carried.base"
SMALL_BYTES = 1 << 20
"""Frozen tensors up to this size travel with the job, because some are random, and so differ between members."""
MAX_TENSORS = 30_000
"""So that the list fits into one message to a remote script."""
_UNUSED_HEAD = ".original_module."
"""PEFT keeps a frozen copy of each head that it trains. A new head is random, whatever its size."""
_DTYPE_OF = {in_file: dtype for dtype, in_file in DTYPES.items()}


class Hashed(NamedTuple):
    """A tensor of a base. `dtype` is the proposer's, and `digest` comes from `hash_of`."""

    dtype: Annotated[str, Field(pattern=r"^[a-z0-9_]{1,20}$")]
    shape: Annotated[list[NonNegativeInt], Field(max_length=16)]
    digest: Sha256


_LIST: TypeAdapter[dict[str, Hashed]] = TypeAdapter(Annotated[dict[str, Hashed], Field(max_length=MAX_TENSORS)])


def hash_of(dtype: str, pieces: Iterable[bytes | memoryview]) -> str:
    """Return the BLAKE3 of a tensor's values, in pieces of up to `PIECE_BYTES`. Half precision counts as float32."""
    is_half = dtype in ("float16", "bfloat16")
    digest = blake3(f"{'float32' if is_half else dtype}\n".encode())
    buffer = np.empty(PIECE_BYTES // 2, np.uint32)  # New memory for each piece would take longer than its hash.
    for piece in pieces:
        wide = buffer[: len(piece) // 2]
        if dtype == "bfloat16":  # the upper half of a float32
            np.left_shift(np.frombuffer(piece, np.uint16), 16, out=wide, dtype=np.uint32)
        elif dtype == "float16":
            wide.view(np.float32)[:] = np.frombuffer(piece, np.float16)
        digest.update(wide.view(np.uint8).data if is_half else piece)
    return digest.hexdigest()


def base_in(model: Path) -> dict[str, Hashed]:
    """Return the base that a model's file lists, by name; empty if the model is whole.

    Raises:
        InvalidConfig: the list is damaged, or names a tensor of the file, which would then never be averaged.
    """
    refusal = InvalidConfig(f"{model}: its list of frozen tensors is invalid; propose a file of p2pfl.save_model")
    try:
        base = _LIST.validate_json(metadata_in(model).get(BASE, "{}"))
    except ValidationError as error:
        raise refusal from error
    if base and (base.keys() & tensors_in(model).keys() or not all(map(str.isprintable, base))):
        raise refusal
    return base


def term_of(base: Mapping[str, Hashed]) -> str | None:
    """Return `model.base`. It covers names, shapes and values, and so is the same in each precision that holds them."""
    listed = [[name, tensor.shape, tensor.digest] for name, tensor in sorted(base.items())]
    return hashlib.sha256(json.dumps(listed).encode()).hexdigest() if base else None


def base_text(base: Mapping[str, Hashed]) -> str:
    """Return how a person recognizes a base."""
    values = sum(math.prod(tensor.shape) for tensor in base.values())
    return f"{values:,} frozen values, such as {min(base)} (SHA-256 {term_of(base)})"


def large_frozen(model: Path, constant: Collection[str] | None) -> set[str]:
    """Return the first names of the tensors that a hash can replace.

    Some quantized weights are `constant` buffers. If nobody has named those, all buffers of integers count, since they
    are never averaged. A wrong guess ends the script with the buffer's name.
    """
    tensors = tensors_in(model)
    if constant is None:
        constant = [name for name, tensor in tensors.items() if tensor.dtype.startswith(("I", "U"))]
    kinds = json.loads(metadata_in(model).get(KINDS, "{}"))
    frozen = {*kinds.get("frozen", ()), *set(kinds.get("buffers", ())).intersection(constant)}
    large = (
        name
        for name, tensor in tensors.items()
        if tensor.end - tensor.start > SMALL_BYTES and tensor.dtype in _DTYPE_OF
    )
    return {name for name in large if name in frozen and _UNUSED_HEAD not in name}


def write_without(model: Path, names: Collection[str], target: Path) -> None:
    """Write a copy of a model in which these tensors are replaced by their hashes. It reads them in pieces.

    Raises:
        P2pflError: there are too many, or a file cannot be read or written.
    """
    base = base_in(model)
    if len(base) + len(names) > MAX_TENSORS:
        raise InvalidConfig(f"{model}: has over {MAX_TENSORS} large frozen tensors; give p2pfl.join only the adapters")
    metadata = metadata_in(model)
    kinds = json.loads(metadata[KINDS])
    tied = kinds.get("tied", {})
    with open_tensors(model) as (file, stored):
        rest = {}
        for name, tensor in sorted(stored.items(), key=lambda item: item[1].start):
            if name in names:
                dtype = _DTYPE_OF[tensor.dtype]
                base[name] = Hashed(dtype, tensor.shape, hash_of(dtype, pieces_of(file, tensor)))
            elif tied.get(name) not in names:
                rest[name] = file, tensor
        kinds = {kind: [name for name in kinds.get(kind, ()) if name not in names] for kind in ("buffers", "frozen")}
        kinds["tied"] = {name: first for name, first in tied.items() if first not in names}
        metadata |= {KINDS: json.dumps(kinds), BASE: json.dumps(base, sort_keys=True)}
        replace_durably(target, file_of_tensors(rest, metadata))
