"""An invitation to a federation: one line of text that tells a new member whom to ask, and lets it in.

After `PREFIX` it has, in base64url, the msgpack array [VERSION, fields...] and the first 4 bytes of its SHA-256.

Whoever has the line can read the draft of the federation's charter, and ask to join. It holds no member's key, and does
not make anybody a member: for that, all have to sign the charter.

People send invitations by mail, so the reader also finds one in a saved mail, where its line may be broken or quoted.
"""

import base64
import email
import hashlib
import html
import re
from dataclasses import astuple, dataclass, field
from typing import Any

import msgpack

from p2pfl.core.errors import InvalidConfig

PREFIX = "p2pfl-invitation:"
VERSION = 1
SECRET_BYTES = 16
CHANNEL_BYTES = 32
CHECK_BYTES = 4
MAX_LINE = 16_384
"""Longest invitation, in characters: many times one with the most addresses that a member has."""
MAX_TEXT = 4 << 20
"""How much of a saved mail is searched, in bytes. Its attachments come last."""
MAX_FOUND = 32
"""How many occurrences of `PREFIX` in a text are tried."""


@dataclass(frozen=True)
class Invitation:
    """What a new member needs to reach the one who invites it.

    Attributes:
        federation: the federation's name.
        peer: the peer id of the member who answers.
        addresses: where it is reached.
        suite: the cipher suite of the connection.
        channel: an identifier of 32 bytes, which both ends must give when they connect.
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
        return PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def text_of_mail(content: bytes) -> str:
    """Return the text in a file: a mail as programs save it (.eml, HTML, UTF-16), or any text."""
    if content[:2] in (b"\xff\xfe", b"\xfe\xff"):
        content = content.decode("utf-16", "replace").encode()
    parts = [part.get_payload(decode=True) for part in email.message_from_bytes(content).walk()]
    texts = [each.decode("utf-8", "replace") for each in (*parts, content) if isinstance(each, bytes)]
    without_tags = [html.unescape(re.sub(r"<[^<>]*>", "", text)) for text in texts]
    # The dot between two texts keeps an invitation from running on into the next.
    return "\n.\n".join([*texts, *without_tags])


def read_invitation(text: str, where: str = "the invitation") -> Invitation:
    """Read an invitation, also if a mail program has broken or quoted its line.

    Args:
        text: the line, or a text with it. Of several complete ones the first counts, which in a mail is the latest.
        where: what errors call it.

    Raises:
        InvalidConfig: the text holds no invitation, or not all of it.
    """
    joined = re.sub(r"[\s>\"'“”\u200b\xad]", "", text)  # without what mail programs put into a long line
    _, *candidates = joined.split(PREFIX, MAX_FOUND)  # the text after each prefix
    if not candidates:
        raise InvalidConfig(f"{where}: there is no invitation, which begins with {PREFIX}")
    values = _first_intact(candidates)
    version = values[0] if values else None
    if version is None:
        raise InvalidConfig(f"{where}: is not complete; copy the whole line, or ask for it again")
    match values:
        case [1, str(name), str(peer), [*addresses], str(suite), bytes(channel), bytes(secret)]:  # 1 is `VERSION`
            have_right_lengths = len(channel) == CHANNEL_BYTES and len(secret) == SECRET_BYTES
            if have_right_lengths and all(isinstance(address, str) for address in addresses):
                return Invitation(name, peer, tuple(addresses), suite, channel, secret)
    raise InvalidConfig(f"{where}: was made by another version of p2pfl; install the release of the inviter")


def _first_intact(candidates: list[str]) -> list[Any]:
    """Return the array of the first invitation that is not damaged; an empty list if all are."""
    for candidate in candidates:
        if values := _decoded_array(candidate):
            return values
    return []


def _decoded_array(line: str) -> list[Any]:
    """Return the msgpack array with which a base64url text begins; an empty list if it is damaged.

    Spaces were removed, so the mail's next words may follow directly. That does no harm: msgpack stops at the end of
    the array, and the checksum comes right after it.
    """
    letters = re.split(r"[^A-Za-z0-9_-]", line[:MAX_LINE], maxsplit=1)[0]
    padding = "A" * (-len(letters) % 4)  # Unlike "=", this fits any number of letters.
    content = base64.urlsafe_b64decode(letters + padding)
    reader = msgpack.Unpacker(max_buffer_size=MAX_LINE, max_ext_len=0)
    reader.feed(content)
    try:
        values = reader.unpack()
    except Exception:  # noqa: BLE001 - msgpack raises many types
        return []
    end = reader.tell()
    is_intact = content[end : end + CHECK_BYTES] == _checksum(content[:end])
    return values if is_intact and isinstance(values, list) else []


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:CHECK_BYTES]
