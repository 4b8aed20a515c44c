"""Step 5: the outputs of a batch (Yang, Weng, Lan, Zhang and Wang 2020, "Ferret").

Each leaf is xored with `TERMS` of the secret seeds. Both members take the same ones, so t = q ⊕ aΔ still holds. The
flags become xA ⊕ e, where x are those of the secret seeds, A is the public matrix of the places, and e are the sparse
flags of the leaves. That these look random to the offerer is the assumption "learning parity with noise".
"""

from functools import cache

import numpy as np

from p2pfl.crypto.draws import Array, expanded
from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.transfers.blocks import HALF, PIECE
from p2pfl.mpc.shares.transfers.sizes import TERMS

_WHOLE_BLOCK = np.dtype("V16")  # numpy picks these faster than pairs of halves.


@cache
def public_places(suite_name: str, outputs: int) -> Array:
    """Return the matrix A: for each term and output, the place of a secret seed; uint16 [`TERMS`, outputs].

    It is the keystream under the key of zeros, so that nobody can have chosen a weak one.
    """
    ciphers = suite(suite_name)
    places = expanded(ciphers, bytes(ciphers.key_bytes), (TERMS, outputs), "<u2")
    places.flags.writeable = False
    return places


def add_secret_seeds(suite_name: str, leaves: Array, secret_seeds: Array) -> None:
    """Turn all leaves of a batch [outputs, 2] into its outputs, in place. `secret_seeds` is [`SECRET_SEEDS`, 2]."""
    places = public_places(suite_name, len(leaves))
    seeds = secret_seeds.view(_WHOLE_BLOCK)[:, 0]
    for start in range(0, len(leaves), PIECE):
        piece = leaves[start : start + PIECE]
        for places_of_term in places[:, start : start + PIECE]:
            terms = seeds.take(places_of_term, mode="wrap")  # No place wraps, but this mode checks fastest.
            piece ^= terms.view(HALF).reshape(piece.shape)
