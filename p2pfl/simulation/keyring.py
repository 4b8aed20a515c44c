"""Quick signatures for the peers of a simulated network.

A peer's *place* is its index in the *roster*, the sorted list of members.
"""

import hmac

from p2pfl.core.errors import BadSignature


class SimulatedKeyring:
    """Signatures for simulations: HMAC-SHA-256, much faster than real signatures, but everybody could forge them.

    Args:
        secret: the keys of all peers are derived from it.
        place: this peer's place in the roster.
        members: the number of peers in the roster.
    """

    def __init__(self, secret: bytes, place: int, members: int) -> None:
        self._place = place
        self._keys = [hmac.digest(secret, peer.to_bytes(4, "big"), "sha256") for peer in range(members)]

    def sign(self, body: bytes) -> bytes:
        """Return this peer's signature of a statement's body."""
        return hmac.digest(self._keys[self._place], body, "sha256")

    def verify(self, place: int, body: bytes, signature: bytes) -> None:
        """Check that the member at this place of the roster signed the body.

        Raises:
            BadSignature: the member did not sign this body.
        """
        if not 0 <= place < len(self._keys) or hmac.digest(self._keys[place], body, "sha256") != signature:
            raise BadSignature(f"a signature that is not that of member {place}")
