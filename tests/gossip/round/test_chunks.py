"""Commitments to chunks are part of the wire format."""

import numpy as np
import pytest
from blake3 import blake3

from p2pfl.gossip.round.chunks import digest


@pytest.mark.parametrize("size", [16, 65_536, 65_540, 524_288, 524_292, 1_300_000])
@pytest.mark.parametrize("kind", [np.uint8, np.float32])
def test_a_commitment_is_the_hash_of_the_hashes_of_blocks_of_64_kib(size, kind):
    data = np.random.default_rng(size).bytes(size)
    blocks = b"".join(blake3(data[begin : begin + 65_536]).digest() for begin in range(0, size, 65_536))
    assert digest(np.frombuffer(data, kind)) == blake3(blocks, derive_key_context="p2pfl 1 chunk of blocks").digest()
