"""Shows another organization's code as Python will read it: whole, or only the lines that differ from earlier code."""

import codecs
import io
import re
import tokenize
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import suppress
from difflib import Match, SequenceMatcher
from typing import Literal, NamedTuple

COMPARE_STEPS = 4_000_000
"""A comparison can take cubic time. Beyond this limit, lines count as changed, so more is shown and never less."""
_BLANK = re.compile("[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]")
"""Python calls these printable, and allows them in names, but they have no glyph."""
_CODING = re.compile(rb"(?:[ \t\f]*(?:#.*)?\r?\n)??[ \t\f]*#.*?coding[:=][ \t]*([-\w.]+)")
_UTF8_NAME = re.compile(rb"utf8|utf[-_]8([-_].*)?|(us[-_])?ascii", re.IGNORECASE)
_RIGHT_TO_LEFT = ("R", "AL", "AN")


def is_read_as_utf8(code: bytes) -> bool:
    """Return whether Python reads a file as UTF-8. Under `# coding: utf-7`, a comment can hide a line of code."""
    # Python ends a line at a lone CR. `tokenize` would miss a coding after it, and a terminal hides the code before it.
    if re.search(rb"\r(?!\n)", code):
        return False
    # `tokenize` decodes by any coding that a file names, which for punycode can take hours.
    if (named := _CODING.match(code.removeprefix(codecs.BOM_UTF8))) and not _UTF8_NAME.fullmatch(named[1]):
        return False
    with suppress(SyntaxError, ValueError):
        coding, _ = tokenize.detect_encoding(io.BytesIO(code).readline)
        return codecs.lookup(coding).name in ("utf-8", "utf-8-sig", "ascii")
    return False


def visible(text: str) -> str:
    """Return text with ⟨U+202E⟩ for each character that controls a terminal, has no glyph, or reorders a line."""
    if text.isascii() and text.isprintable():
        return text
    return text.translate({ord(each): f"⟨U+{ord(each):04X}⟩" for each in set(text) if _is_hidden(each)})


def _is_hidden(character: str) -> bool:
    is_blank = not character.isprintable() or _BLANK.match(character) is not None
    return is_blank or unicodedata.bidirectional(character) in _RIGHT_TO_LEFT


class Line(NamedTuple):
    """A `visible` line. Its `mark` is + if it is new, and - if it is gone; `number` is then that in the old file."""

    mark: Literal["", "+", "-"]
    number: int
    text: str


class ShownFile(NamedTuple):
    """The lines of a file that a person has to read. Its `state` is empty if it is compared with nothing."""

    name: str
    state: Literal["", "new", "changed", "removed"]
    lines: list[Line]


def shown_files(files: Mapping[str, bytes], before: Mapping[str, bytes] | None = None) -> Iterator[ShownFile]:
    """Yield all files, or only how they differ from those `before`."""
    matcher = _BoundedMatcher()
    for name, content in files.items():
        if before is None or name not in before:
            lines = _lines(content)
            yield ShownFile(name, "" if before is None else "new", _shown("", lines, 0, len(lines)))
        elif content != before[name]:
            yield ShownFile(name, "changed", _differences(_lines(before[name]), _lines(content), matcher))
    for name in before or ():
        if name not in files:
            yield ShownFile(name, "removed", [])


def _lines(content: bytes) -> list[str]:
    text = content.decode("utf-8-sig", "replace").replace("\r\n", "\n")
    return text.removesuffix("\n").split("\n") if text else []


def _shown(mark: Literal["", "+", "-"], lines: list[str], start: int, end: int) -> list[Line]:
    return [Line(mark, place + 1, visible(lines[place].expandtabs())) for place in range(start, end)]


class _BoundedMatcher(SequenceMatcher[str]):
    """Finds no further equal lines once it has made `COMPARE_STEPS`, in all its comparisons."""

    a: list[str]
    b2j: dict[str, list[int]]
    steps = 0

    def find_longest_match(self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None) -> Match:
        if self.steps <= COMPARE_STEPS:
            self.steps += sum(1 + len(self.b2j.get(line, ())) for line in self.a[alo:ahi])
        return Match(alo, blo, 0) if self.steps > COMPARE_STEPS else super().find_longest_match(alo, ahi, blo, bhi)


def _with_roles(lines: list[str]) -> list[str]:
    """Prefix each line with the kind of string that it begins in. Moved quotes can turn unchanged text into code."""
    roles = [0] * (len(lines) + 1)
    with suppress(tokenize.TokenError, SyntaxError, ValueError):  # Python runs nothing of such a file.
        for token in tokenize.generate_tokens(io.StringIO("\n".join(lines)).readline):
            first, last = token.start[0], token.end[0]
            roles[first:last] = [token.type] * (last - first)
    return [f"{role} {line}" for role, line in zip(roles, lines, strict=False)]


def _differences(old: list[str], new: list[str], matcher: _BoundedMatcher) -> list[Line]:
    matcher.set_seqs(_with_roles(old), _with_roles(new))
    lines: list[Line] = []
    for kind, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if kind != "equal":
            lines += [*_shown("-", old, old_start, old_end), *_shown("+", new, new_start, new_end)]
    return lines
