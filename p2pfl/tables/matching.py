"""Finds the charter's text for one that differs in nothing that people see as a difference."""

import re
import unicodedata
from collections.abc import Collection

_ZEROS = re.compile(r"([+-]?(?:0|[1-9]\d*))[.,]0{1,2}")
_TYPESET = str.maketrans("\u2018\u2019\u201c\u201d\u201e\u2010\u2013\u2014", '\'\'"""---')
_INVISIBLE = str.maketrans("", "", "\0\xad\u200b\ufeff")


def plain_text(text: str) -> str:
    """Return a text on one line, and without fixed spaces and invisible characters."""
    return text if text.isprintable() else " ".join(text.translate(_INVISIBLE).split())


def folded(text: str) -> str:
    """Return a text without letter case and ways of encoding letters: macOS writes ü as two characters.

    A whole number has no decimals: pandas writes 1 as 1.0 if a cell of the column is empty. A period at the end, and
    NULs after it, as exports of fixed width leave them, do not count. Nor does the form of quotes and dashes.
    """
    text = unicodedata.normalize("NFKC", plain_text(text)).casefold().translate(_TYPESET)
    text = text.removesuffix(".") or text
    number = _ZEROS.fullmatch(text)
    return number[1] if number else text


def same_texts(found: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Return the known text for each unknown one that is the same when `folded`, if there is just one."""
    exact = set(known)
    unknown = [text for text in found if text not in exact]
    if not unknown:
        return {}
    alike: dict[str, list[str]] = {}
    for text in known:
        alike.setdefault(folded(text), []).append(text)
    return {text: alike[folded(text)][0] for text in unknown if len(alike.get(folded(text), ())) == 1}
