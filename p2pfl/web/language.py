"""Translates the texts of the web page from English into Chinese, with the two tables of `zh.toml`.

`page` has the page's own texts, whole; see `translate`. `phrases` has the clauses of what the rest of the program
writes in English, such as errors and verdicts; see `reword`. A phrase has *gaps* for what is filled in: `{}` stands for
a word, and `{*}` for any text within the clause. For example, the phrase `{} has no rows` would match the
clause "bank has no rows", and "bank" would be put into its translation.

Messages are matched as finished text, because many come from files, from other processes or from the ledger.
`tests/web/sentences.py` reads them from the source, so that a test fails for each one without a translation.
"""

import re
import sys
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property, partial
from importlib.resources import files

from pydantic import BaseModel

LANGUAGES = ("en", "zh")
LONGEST_TRANSLATED = 4000
"""A longer text stays English, so that another member's words cannot keep the patterns busy."""
NESTING = 4
"""How deep a message may stand in the gap of another, and still be translated."""

_WORD = r"([^\s;]{0,200}[^\s;.,:])"
"""Matches the gap `{}`: a word, without the punctuation that follows it."""
_PERIOD = r"(?<! \.\.)\. "
"""Matches the end of a sentence, and not the dots of a range such as `15 ... 83`."""
_TEXT = rf"((?:(?!{_PERIOD})[^;]){{1,2000}}?)"
"""Matches the gap `{*}`: as little text as possible, with no semicolon and no end of a sentence in it."""
_END_OF_CLAUSE = rf"({_PERIOD}|; |\.?$)"
"""Matches a period or semicolon with its space, or the end of the text."""
_SEVERAL_WORDS = re.compile(r"\S[ ;]|--")
_FIRST_LETTER = 0xF0000
"""From here on, Unicode's letters are for private use."""
_QUOTED_OR_LETTER = rf"""(?<!\w)(?P<quote>['"])[^\n]{{1,200}}?(?P=quote)(?!\w)|[{chr(_FIRST_LETTER)}-\U0010ffff]"""
"""A text may bring such letters itself. They are hidden too, so that each comes back as it was."""
_ITEM = r"[^\s,;]{1,200}(?: \((?:[^()]|\([^()]{0,200}\)){0,400}\))?"
_LONG_LIST = rf"(?<=, ){_ITEM}(?:, {_ITEM}){{7,}}(?=, )"
"""The middle of a list of names, such as `a (1, 2), b, c`. A wide table's would not fit into a gap."""
_SEPARATORS = {";": "\N{FULLWIDTH SEMICOLON}", ".": "。"}


@cache
def chinese() -> dict[str, dict[str, str]]:
    """Return the tables `page` and `phrases`."""
    return tomllib.loads(files("p2pfl.web").joinpath("zh.toml").read_text("utf-8"))


def translate(language: str, text: str, /, **values: object) -> str:
    """Return one of the page's own texts, with the values in its braces."""
    return (text if language == "en" else chinese()["page"].get(text, text)).format(**values)


def reword(language: str, text: str, verbatim: Collection[str] = ()) -> str:
    """Translate a text that the program has written, clause by clause. An unknown clause stays as it is.

    So do texts in quotes, and those in `verbatim`: what users have written, such as the names of columns.
    """
    if language == "en":
        return text
    return around(text, verbatim, partial(_phrasebook().translated, verbatim=verbatim))


def around(text: str, verbatim: Collection[str], rewrite: Callable[[str], str]) -> str:
    """Return `rewrite(text)`, which sees one letter for each long list, and each text in quotes or in `verbatim`.

    Two kinds cannot be hidden, since they may be the program's own words: a single word, and a part of a phrase.
    `Phrasebook.translated` leaves these alone where they fill a gap.
    """
    book = _phrasebook()
    names = [name for name in verbatim if name in text and _SEVERAL_WORDS.search(name) and not book.has(name)]
    longest_first = "".join(rf"|(?<!\w){re.escape(name)}(?!\w)" for name in sorted(names, key=len, reverse=True))
    hidden: dict[int, str] = {}

    def hide(found: re.Match[str]) -> str:
        quote = found["quote"] or ""
        if (quote and book.has(found[0])) or _FIRST_LETTER + len(hidden) > sys.maxunicode:
            return found[0]
        letter = _FIRST_LETTER + len(hidden)
        hidden[letter] = found[0].removeprefix(quote).removesuffix(quote)
        return f"{quote}{chr(letter)}{quote}"

    return rewrite(re.sub(f"{_QUOTED_OR_LETTER}{longest_first}|{_LONG_LIST}", hide, text)).translate(hidden)


def texts_in(value: object) -> Iterator[str]:
    """Yield the texts in a job's terms, for `verbatim`. Keys count only in plain tables, where users choose them."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, BaseModel):
        yield from texts_in([each for _, each in value])
    elif isinstance(value, dict):
        yield from texts_in([*value, *value.values()])
    elif isinstance(value, list | tuple):
        for each in value:
            yield from texts_in(each)


@dataclass
class _Phrase:
    """An English clause and its translation, in which the gaps are numbered from 0."""

    english: str
    translation: str

    @cached_property
    def literals(self) -> list[str]:
        """The fixed texts before, between and after the gaps."""
        return re.split(r"\{\*?}", self.english)

    @cached_property
    def longest_literal(self) -> str:
        """The longest fixed text, in lower case. A text without it cannot match, which is quick to test."""
        return max(self.literals, key=len).lower()

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        """Matches the whole clause. It has a group for each gap, and a last one for the separator that follows."""
        gaps = re.findall(r"\{\*?}", self.english)
        beginning = self.literals[0]
        # Ignore the case of the beginning, as it may start a sentence. A phrase of one word is a heading, and is exact.
        pattern = f"(?i:{re.escape(beginning)})" if " " in self.english else re.escape(beginning)
        for index, gap in enumerate(gaps):
            literal_after = self.literals[index + 1]
            step = (_WORD if gap == "{}" else _TEXT) + re.escape(literal_after)
            # If two gaps for any text follow each other, the second takes in whatever the first leaves. So the first
            # need not backtrack, and an atomic group keeps the time linear.
            is_text_before_text = gaps[index : index + 2] == ["{*}", "{*}"]
            pattern += f"(?>{step})" if is_text_before_text else step
        return re.compile(pattern + _END_OF_CLAUSE)


class Phrasebook:
    """Translates messages with a table of phrases."""

    def __init__(self, table: Mapping[str, str]) -> None:
        phrases = [_Phrase(english, translation) for english, translation in table.items()]
        self._phrases = sorted(phrases, key=lambda phrase: -len("".join(phrase.literals)))  # most fixed text first
        self._english = "\n".join(table).lower()

    def has(self, words: str) -> bool:
        """Return whether these words stand in some phrase."""
        return words.lower() in self._english

    def translated(self, text: str, verbatim: Collection[str] = (), nesting: int = NESTING) -> str:
        """Return a message in Chinese. A text of `verbatim` stays if it is the message, begins it, or fills a gap."""
        if len(text) > LONGEST_TRANSLATED or all(name in verbatim or len(name) == 1 for name in text.split(", ")):
            return text
        lower_case = text.lower()
        candidates = [phrase for phrase in self._phrases if phrase.longest_literal in lower_case]
        pieces = []
        position = 0
        while position < len(text):
            if found := _clause_at(text, position, candidates):
                phrase, match = found
                *fillings, separator = match.groups()
                fillings = [self._filling(each, verbatim, nesting) for each in fillings]
                piece = phrase.translation.format(*fillings) + _SEPARATORS.get(separator.strip(), "")
                position = match.end()
            else:
                piece, position = _unmatched_piece(text, position, verbatim)
            pieces.append(piece)
        return "".join(pieces)

    def _filling(self, text: str, verbatim: Collection[str], nesting: int) -> str:
        """Translate what fills a gap, if that may be a message. One word is a name."""
        return self.translated(text, verbatim, nesting - 1) if nesting and " " in text else text


@cache
def _phrasebook() -> Phrasebook:
    return Phrasebook(chinese()["phrases"])


def _clause_at(text: str, position: int, phrases: list[_Phrase]) -> tuple[_Phrase, re.Match[str]] | None:
    """Return the first phrase that matches the clause at this position, with its match."""
    is_within_clause = text.endswith((": ", ", "), 0, position)
    for rank, phrase in enumerate(phrases):
        begins_with_gap = not phrase.literals[0]
        if is_within_clause and begins_with_gap:
            # In "FILE: bank is away", such a phrase was already tried at "FILE", as its gap can take in "FILE: bank".
            continue
        if match := phrase.pattern.match(text, position):
            if begins_with_gap and _fits_after_colon(text, match.span(1), phrases[:rank]):
                # In "COLUMN: a code is read as missing", the gap of "{*} is read as missing" would take in "a code".
                return None
            return phrase, match
    return None


def _fits_after_colon(text: str, gap: tuple[int, int], phrases: list[_Phrase]) -> bool:
    """Return whether a phrase that begins with fixed text matches after a colon in this span of the text."""
    starts = [colon.end() for colon in re.compile(": ").finditer(text, *gap)]
    return any(phrase.pattern.match(text, start) for start in starts for phrase in phrases if phrase.literals[0])


def _unmatched_piece(text: str, position: int, verbatim: Collection[str]) -> tuple[str, int]:
    """Return the text up to the next separator, and where it ends. It stays English, unless it is a field's label.

    A colon and a comma count as separators, as in `FILE: what is wrong` and `COLUMN, weighted by COLUMN`.
    """
    separator_ahead = re.compile(r"[.;:,] ").search(text, position)
    end = len(text) if separator_ahead is None else separator_ahead.end()
    piece = text[position:end]
    label = piece.removesuffix(": ")
    if piece.endswith(": ") and label in chinese()["page"] and label not in verbatim:
        return f"{chinese()['page'][label]}\N{FULLWIDTH COLON}", end
    return piece, end
