"""An invitation to a federation: one line of text that tells a new member whom to ask, and lets it in.

    p2pfl-invitation: and base64url of msgpack [1, fields...] | the first 4 bytes of its SHA-256

Whoever has the line can read the draft and ask to join it. It holds no key of a member, and puts nothing into force.
"""

import base64
import hashlib
import re
from dataclasses import astuple, dataclass, field

import msgpack

from p2pfl.core.errors import InvalidConfig

PREFIX = "p2pfl-invitation:"
VERSION = 1
SECRET_BYTES, CHANNEL_BYTES, CHECK_BYTES = 16, 32, 4
MAX_TEXT = 16_384
"""Longest invitation, in characters: many times one with the most addresses that a member has."""


@dataclass(frozen=True)
class Invitation:
    """What a new member needs to reach the one who invites it.

    Attributes:
        federation: the federation's name.
        peer: the peer id of the member who answers.
        addresses: where it is reached.
        suite: the cipher suite of the connection.
        channel: 32 bytes that both ends name when they connect.
        secret: 16 bytes, from which the keys are derived that new members connect with; see
            `p2pfl.crypto.charter.guest_keys`.
    """

    federation: str
    peer: str
    addresses: tuple[str, ...]
    suite: str
    channel: bytes
    secret: bytes = field(repr=False)

    def __str__(self) -> str:
        """Return the line of text."""
        body = msgpack.packb([VERSION, *astuple(self)])
        return PREFIX + base64.urlsafe_b64encode(body + _check(body)).decode().rstrip("=")


def read_invitation(text: str, where: str = "the invitation") -> Invitation:
    """Read an invitation, also if a mail program has broken or quoted its line.

    Args:
        text: the line, or a text with the line at its end.
        where: what errors call it.

    Raises:
        InvalidConfig: the text holds no invitation, or not all of it.
    """
    if len(text) > MAX_TEXT:
        raise InvalidConfig(f"{where}: has more than {MAX_TEXT} characters, so it is no invitation")
    _, found, line = re.sub(r"[\s>\"'“”]", "", text).partition(PREFIX)
    if not found:
        raise InvalidConfig(f"{where}: there is no invitation, which begins with {PREFIX}")
    try:
        content = base64.b64decode(line + "=" * (-len(line) % 4), altchars=b"-_", validate=True)
        body, check = content[:-CHECK_BYTES], content[-CHECK_BYTES:]
        version, *fields = msgpack.unpackb(body, max_ext_len=0) if check == _check(body) else [None]
    except Exception:  # noqa: BLE001 - msgpack raises many types
        version, fields = None, []
    if version is None:
        raise InvalidConfig(f"{where}: is not complete; copy the whole line, or ask for it again")
    match version, fields:
        case 1, [str(name), str(peer), [*addresses], str(suite), bytes(channel), bytes(secret)] if (
            all(isinstance(address, str) for address in addresses)
            and len(channel) == CHANNEL_BYTES
            and len(secret) == SECRET_BYTES
        ):
            return Invitation(name, peer, tuple(addresses), suite, channel, secret)
    raise InvalidConfig(f"{where}: was made by another version of p2pfl; all members need the same version")


def _check(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:CHECK_BYTES]
