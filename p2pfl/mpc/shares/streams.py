"""The randomness that two members have in common when they compute on secret shares.

Both derive the same keys from an agreed secret (HKDF, RFC 5869), and expand each into a keystream with a block cipher
in counter mode. Their `Pair` gives each key once, and a `Stream` gives each byte once. So no mask can be used twice,
whatever the computation asks for.
"""

import numpy as np
from numpy.typing import DTypeLike

from p2pfl.core.canonical import canonical
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import BLOCK_BYTES, Suite


class Stream:
    """The keystream under a key that serves nothing else. Of a longer `key`, the first `suite.key_bytes` count."""

    def __init__(self, suite: Suite, key: bytes) -> None:
        self._keystream = suite.keystream(key[: suite.key_bytes])
        self._offset = 0

    def draw(self, shape: tuple[int, ...], dtype: DTypeLike = np.uint8) -> Array:
        """Return the next values. Each draw begins with a new block; the rest of its last block is dropped."""
        values = np.empty(shape, dtype)
        if values.size:
            self._keystream.expand_into(self._offset, values.reshape(-1).view(np.uint8).data)
        blocks = (values.nbytes + BLOCK_BYTES - 1) // BLOCK_BYTES
        self._offset += blocks * BLOCK_BYTES
        return values


class Pair:
    """The source of keystreams for this member and one other, during one attempt to run a computation.

    Args:
        suite: the ciphers and hashes that the members have agreed on.
        place: this member's index among the members.
        peer: the other member's index.
        secret: from a key agreement whose keys are new in this attempt.
        salt: the hash of the charter and of all members' public keys.
    """

    def __init__(self, suite: Suite, place: int, peer: int, secret: bytes, salt: bytes) -> None:
        self.suite = suite
        self.place = place
        self.peer = peer
        self._secret = secret
        self._salt = salt
        self._given: set[tuple[str, int]] = set()

    def stream(self, use: str, sender: int, salt: bytes | None = None) -> Stream:
        """Return the keystream for one use in one direction. The other member gets the same for the same arguments.

        Args:
            use: what it is for.
            sender: the index of one of the two, which names the direction.
            salt: replaces the pair's.

        Raises:
            ValueError: this stream was given before.
        """
        if (use, sender) in self._given:
            raise ValueError(f"the keystream for {use!r} from member {sender} would serve twice")
        self._given.add((use, sender))
        info = canonical(["p2pfl/shares/1", use, sender, *sorted([self.place, self.peer])])
        key = self.suite.hkdf(self._secret, self._salt if salt is None else salt, info, self.suite.key_bytes)
        return Stream(self.suite, key)
