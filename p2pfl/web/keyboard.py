"""Turns the signs that a Chinese keyboard or a word processor types into those of ASCII.

This happens before a job is drafted, so the signed terms have the plain form. Values and the names of columns stay as
they are, since a table may have such signs in them.
"""

# ruff: noqa: RUF001

import re
import unicodedata

_SEPARATORS = str.maketrans("，；：＝", ",;:=")
_SIGNS = {"《": "<", "》": ">", "〈": "<", "〉": ">", "≤": "<=", "≥": ">=", "≠": "!=", "、": ",", "。": ".", "−": "-"}
"""Those that Unicode's normal form does not turn into ASCII."""
_QUOTED = r"[“”＂][^“”＂]*[“”＂]|[‘’＇][^‘’＇]*[‘’＇]|「[^「」]*」"
"""A keyboard types opening and closing quotes in turn, so after a correction either may come first."""
_PIECE = re.compile(rf"""(?P<kept>'[^']*'|"[^"]*"|`[^`]*`|[^\W\d]\w*)|(?P<quoted>{_QUOTED})|.""")


def with_plain_signs(text: str) -> str:
    """Return an expression, such as a filter, with plain quotes, and with plain signs and numbers outside of them."""

    def plain(piece: re.Match[str]) -> str:
        if piece["quoted"]:
            value = piece[0][1:-1]
            return f'"{value}"' if "'" in value else f"'{value}'"
        return piece["kept"] or _SIGNS.get(piece[0]) or unicodedata.normalize("NFKC", piece[0])

    return _PIECE.sub(plain, text)


def with_plain_separators(text: str) -> str:
    """Return a text with plain commas, colons, semicolons and equals signs."""
    return text.translate(_SEPARATORS)


def listed(text: str) -> list[str]:
    """Return the values between commas. Only a text without any is split at "、", which many names have."""
    values = re.split("[,，]" if re.search("[,，]", text) else "、", text)
    stripped = (value.strip() for value in values)
    return [value for value in stripped if value]
