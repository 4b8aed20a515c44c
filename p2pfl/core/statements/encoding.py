"""A signed statement, and how its content becomes bytes and back.

The body is a msgpack array of the kind's number and the content's fields, and has exactly one valid encoding. The
signature covers the body and the charter's hash.
"""

import hashlib
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any

import msgpack

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.moved import Moved
from p2pfl.core.statements.enrolling import Advert
from p2pfl.core.statements.kinds import KIND_BY_NUMBER, Content
from p2pfl.core.statements.limits import CHECKS, MAX_GROUP
from p2pfl.core.statements.summing import Result
from p2pfl.core.untrusted import place

DOMAIN = "p2pfl/statement/1"
MAX_SIGNATURE_BYTES = 256
MAX_BODY_BYTES = 20 * 1024
"""The deal of a group of 64 members has 17 kB."""
MAX_KEPT_BYTES = 19 * 1024
"""A peer ignores longer bodies, although older versions pass them on. To prove that a signer has contradicted itself,
two of its statements must fit into one message."""

_OMITTED: dict[int, tuple[object, ...]] = {Result.kind: (b"",), Advert.kind: (b"", Moved.PARAMETERS.value)}
"""By kind, the defaults of the last fields, which older releases do not know. At a body's end they are not encoded."""

# By a kind's number: the names of its fields, and a function that returns (number, *fields) of a content.
_FIELD_NAMES = {number: [field.name for field in fields(kind)] for number, kind in KIND_BY_NUMBER.items()}
_GET_VALUES = {number: attrgetter("kind", *names) for number, names in _FIELD_NAMES.items()}


@dataclass(frozen=True, slots=True)
class Statement:
    """A signed statement.

    Attributes:
        signer: the signer's index in the sorted list of members.
        body: the encoded content.
        signature: over `message_to_sign`, by every key that the cipher suite requires.
        content: the decoded body.
    """

    signer: int
    body: bytes
    signature: bytes
    content: Content

    def digest(self) -> bytes:
        """Return the SHA-256 over signer and body, by which other statements refer to this one."""
        return hashlib.sha256(canonical([self.signer, self.body])).digest()


def message_to_sign(charter: bytes, body: bytes) -> bytes:
    """Return what a statement's signature covers, beside the domain `DOMAIN`."""
    return canonical([charter, body])


def encode_body(content: Content) -> bytes:
    """Return the body of a statement."""
    values = _GET_VALUES[content.kind](content)
    for default in reversed(_OMITTED.get(content.kind, ())):
        if values[-1] != default:
            break
        values = values[:-1]
    body: bytes = msgpack.packb(values)
    return body


def decode_statement(signer: int, body: bytes, signature: bytes) -> Statement:
    """Decode a statement. The caller still has to check the signature.

    Raises:
        Malformed: the body is not a statement, or has another encoding than `encode_body` gives.
        TooLarge: the body or the signature is too long.
    """
    if len(body) > MAX_BODY_BYTES or len(signature) > MAX_SIGNATURE_BYTES:
        raise TooLarge(f"a statement of {len(body)} bytes with a signature of {len(signature)} bytes is too large")
    try:
        values = msgpack.unpackb(body, use_list=False, max_array_len=MAX_GROUP, max_map_len=0, max_ext_len=0)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed("the statement is not valid msgpack") from error
    begins_with_number = isinstance(values, tuple) and values and isinstance(values[0], int)
    if not begins_with_number or values[0] not in KIND_BY_NUMBER:
        raise Malformed("the statement has an unknown kind")
    number, *given = values
    kind: Any = KIND_BY_NUMBER[number]
    names = _FIELD_NAMES[kind.kind]
    defaults = _OMITTED.get(kind.kind, ())
    if 0 < (missing := len(names) - len(given)) <= len(defaults):
        given += defaults[-missing:]
    if len(given) != len(names):
        raise Malformed(f"the statement has {len(given)} fields, but {kind.__name__} has {len(names)}")
    content: Content = kind(*[CHECKS[name](name, value) for name, value in zip(names, given, strict=True)])
    if encode_body(content) != body:
        raise Malformed("the statement is not in the one valid encoding")
    return Statement(place("signer", signer), body, signature, content)
