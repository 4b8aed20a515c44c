"""The canonical encoding of plain values, for hashing and signing. Nothing decodes it.

Each value becomes a tag (1 byte), the length of its content (8 bytes, big endian) and the content. The keys of tables
are sorted. So equal values have equal encodings, and different values have different ones: the tag separates `1` from
`"1"`, and the length separates a list from its elements.
"""

import struct
from collections.abc import Mapping, Sequence

Value = None | bool | int | float | str | bytes | Sequence["Value"] | Mapping[str, "Value"]
_head = struct.Struct(">cQ").pack


def canonical(value: Value) -> bytes:
    """Return the encoding of `value`.

    Raises:
        TypeError: `value` contains an object of another type.
    """
    if not isinstance(value, (list, tuple)):
        tag, content = _content(value)
        return _head(tag, len(content)) + content
    parts: list[bytes] = []
    # These three types are encoded here, to save a call for each: a round has hundreds of such lists.
    for element in value:
        if type(element) is bytes:
            parts += _head(b"b", len(element)), element
        elif type(element) is str:
            text = element.encode()
            parts += _head(b"s", len(text)), text
        elif type(element) is int:
            digits = b"%d" % element
            parts += _head(b"i", len(digits)), digits
        else:
            parts.append(canonical(element))
    content = b"".join(parts)
    return _head(b"l", len(content)) + content


def _content(value: Value) -> tuple[bytes, bytes]:
    match value:
        case None:
            return b"n", b""
        case bool():
            return b"t", bytes([value])
        case int():
            return b"i", str(value).encode()
        case bytes():
            return b"b", value
        case str():
            return b"s", value.encode()
        case float():
            return b"f", struct.pack(">d", value)
        case Mapping():
            return b"m", b"".join(canonical(key) + canonical(value[key]) for key in sorted(value))
    raise TypeError(f"no canonical encoding for {type(value).__name__}")
