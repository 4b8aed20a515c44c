"""The canonical encoding of plain values, for hashing and signing. Nothing decodes it.

Each value becomes a tag (1 byte), the length of its content (8 bytes, big endian) and the content. The keys of tables
are sorted. So equal values have equal encodings, and different values have different ones: the tag separates `1` from
`"1"`, and the length separates a list from its elements.
"""

import struct
from collections.abc import Mapping, Sequence

Value = None | bool | int | float | str | bytes | Sequence["Value"] | Mapping[str, "Value"]


def canonical(value: Value) -> bytes:
    """Return the encoding of `value`.

    Raises:
        TypeError: `value` contains an object of another type.
    """
    if isinstance(value, bytes):  # Signatures and keys need these three types, a thousand times in a round.
        tag, content = b"b", value
    elif isinstance(value, str):
        tag, content = b"s", value.encode()
    elif isinstance(value, (list, tuple)):
        tag, content = b"l", b"".join(map(canonical, value))
    else:
        tag, content = _content(value)
    return tag + len(content).to_bytes(8, "big") + content


def _content(value: Value) -> tuple[bytes, bytes]:
    match value:
        case None:
            return b"n", b""
        case bool():
            return b"t", bytes([value])
        case int():
            return b"i", str(value).encode()
        case float():
            return b"f", struct.pack(">d", value)
        case Mapping():
            return b"m", b"".join(canonical(key) + canonical(value[key]) for key in sorted(value))
    raise TypeError(f"no canonical encoding for {type(value).__name__}")
