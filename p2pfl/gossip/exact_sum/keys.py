"""The keys of a study's members, as one member knows them. `machine.py` exchanges them, and `attempt.py` makes masks.

A member draws a new key pair whenever its process starts the study, and keeps it only in memory. Its starts are
numbered from 0, and it shows each public key with the number of its start.
"""

from collections.abc import Sequence

from p2pfl.core.canonical import canonical
from p2pfl.core.ids import PeerId
from p2pfl.crypto.agreement import key_pair
from p2pfl.crypto.suite import Suite


class Keys:
    """The member's key pair, made from the random `seed`, and the latest public key of each member.

    Attributes:
        public: this member's public key.
        secrets: by other member, the secret on which the two key pairs agree.
    """

    def __init__(self, suite: Suite, me: PeerId, start: int, seed: bytes) -> None:
        self._suite = suite
        self._pair = key_pair(suite.agreement, seed)
        self.public = self._pair.public
        self.secrets: dict[PeerId, bytes] = {}
        self._starts = {me: start}
        self._public_keys = {me: self.public}

    def has(self, peer: PeerId) -> bool:
        """Return whether a key of this member is here."""
        return peer in self._public_keys

    def is_new(self, peer: PeerId, start: int) -> bool:
        """Return whether a member's start is later than that of its key here, if there is one."""
        return not self.has(peer) or start > self._starts[peer]

    def add(self, peer: PeerId, start: int, public: bytes) -> None:
        """Replace a member's key. Raises `Malformed`, and changes nothing, if `public` is no valid key."""
        self.secrets[peer] = self._suite.agreement.shared_secret(self._pair.private, public)
        self._starts[peer] = start
        self._public_keys[peer] = public

    def first_chain(self, charter: bytes, roster: Sequence[PeerId]) -> bytes:
        """Return the hash of the charter and of all members' keys, with which an attempt's hash chain begins."""
        keys = [(self._starts[peer], self._public_keys[peer]) for peer in roster]
        return self._suite.hash(canonical(["p2pfl/study/1", charter, *keys]))
