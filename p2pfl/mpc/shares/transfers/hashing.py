"""The hash function of the oblivious transfers: H(x) = E(sigma(x)) ⊕ sigma(x), where E is a block cipher such as AES.

A transfer has two parties. The *offerer* has a secret 128-bit block Δ, which the *chooser* must not learn. `trees.py`
uses H to expand a few seeds into many blocks, and `pads.py` to turn blocks into the transfers' one-time pads. In an
array, a block is two 64-bit halves, `LOW` and `HIGH`, on the last axis.

The chooser knows blocks x, and sees values that depend on H(x ⊕ Δ). Even H(x ⊕ Δ) ⊕ Δ must look random to it, a
property called *circular correlation robustness*. H has it if E is a random permutation (Guo, Katz, Wang and Yu 2020,
"Efficient and secure multiparty computation from fixed-key block ciphers").

Both parties know the key of E. One guess of Δ can be tested against all hashes under a key at once, so n hashes cost
log2(n) bits of security (Guo, Katz, Wang, Weng and Yu 2020, "Better concrete security for half-gates garbling").
Therefore the key changes often.
"""

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher as Construction
from cryptography.hazmat.primitives.ciphers import algorithms, modes

from p2pfl.crypto.draws import Array
from p2pfl.crypto.providers import BLOCK_BYTES, Cipher
from p2pfl.crypto.suite import SUITES, Suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.blocks import HALF, HIGH, LOW

HASHES_PER_KEY = 1 << 13
"""Of the 127 secret bits of Δ this leaves 114. With AES, changing keys so often adds a quarter to the hash's time."""

_ALGORITHMS = {Cipher.AES_256: algorithms.AES256, Cipher.SM4: algorithms.SM4}


def sigma(blocks: Array) -> Array:
    """Return (high, low ⊕ high) for each of the blocks (low, high) [..., 2].

    This is linear, and both sigma(x) and sigma(x) ⊕ x are permutations. Without it all transfers would still be right,
    but the chooser could read Δ: H(x ⊕ Δ) ⊕ Δ would be E(x ⊕ Δ) ⊕ x, and it can invert E.
    """
    mixed = np.empty(blocks.shape, HALF)
    mixed[..., LOW] = blocks[..., HIGH]
    np.bitwise_xor(blocks[..., LOW], blocks[..., HIGH], out=mixed[..., HIGH])
    return mixed


class Hash:
    """H under one key. The key is drawn from `keys`, a pseudo-random stream that is the same at both parties."""

    def __init__(self, suite: Suite, keys: Stream) -> None:
        key = keys.draw((suite.key_bytes,)).tobytes()
        algorithm = _ALGORITHMS[SUITES[suite.name].cipher]
        # ECB applies E to each block by itself. Nothing is encrypted here.
        self._cipher = Construction(algorithm(key), modes.ECB()).encryptor()  # noqa: S305

    def __call__(self, blocks: Array) -> Array:
        """Return H of each of the blocks [..., 2]. There must be at least one."""
        mixed = sigma(blocks)
        output = np.empty(mixed.nbytes + BLOCK_BYTES, np.uint8)  # `update_into` needs a spare block.
        self._cipher.update_into(mixed.data.cast("B"), output.data)
        hashes = output[: mixed.nbytes].view(HALF).reshape(mixed.shape)
        hashes ^= mixed
        return hashes


class RekeyedHash:
    """H under a key that changes after each `HASHES_PER_KEY` blocks, however they are divided among the calls."""

    def __init__(self, suite: Suite, keys: Stream) -> None:
        self._suite = suite
        self._keys = keys
        self._change_key()

    def __call__(self, blocks: Array) -> Array:
        """Return H of each of the blocks [n, 2]."""
        hashes = np.empty(blocks.shape, HALF)
        start = 0
        while start < len(blocks):
            if self._hashes_left == 0:
                self._change_key()
            stop = min(start + self._hashes_left, len(blocks))
            hashes[start:stop] = self._hash(blocks[start:stop])
            self._hashes_left -= stop - start
            start = stop
        return hashes

    def _change_key(self) -> None:
        self._hash = Hash(self._suite, self._keys)
        self._hashes_left = HASHES_PER_KEY
