"""What a round needs in order to sign and to check signatures. A node gives real keys, the simulator cheap ones."""

from typing import Protocol


class Keyring(Protocol):
    """Signs this peer's statements, and checks those of others."""

    def sign(self, body: bytes) -> bytes:
        """Return this peer's signature of a statement's body."""

    def verify(self, signer: int, body: bytes, signature: bytes) -> None:
        """Check a member's signature.

        Args:
            signer: the member's place in the roster.
            body: the statement's body.
            signature: the signature of the body.

        Raises:
            BadSignature: the signature does not fit this signer and this body.
        """
