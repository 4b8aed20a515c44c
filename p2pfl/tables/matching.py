"""Matches texts that a person would read as the same, such as "Köln", "KÖLN" and "köln.".

The patterns are in the syntax of RE2, with which Arrow matches a whole column at once.
"""

import re
import unicodedata
from collections.abc import Collection
from functools import cache

LONGEST_FOLDED = 1000
"""Longer texts are compared as they are. Normalizing can take quadratic time, so one cell could hold up a job."""
_ZEROS = re.compile(r"([+-]?(?:0|[1-9]\d*))[.,]0{1,2}")
"""A whole number with needless decimals, such as 1.0 or 1,00. Group 1 is the number without them."""
_MIDNIGHT = re.compile(r"(\d{4}-\d\d-\d\d)[ t]00:00:00(?:\.0{1,9})?")
"""A date with the time 00:00:00, in lower case. Group 1 is the date."""
_TYPESET = str.maketrans("\u2018\u2019\u201c\u201d\u201e\u2010\u2013\u2014", '\'\'"""---')
"""Replaces typographic quotes and dashes by those of ASCII."""
_INVISIBLE = str.maketrans("", "", "\0\xad\u200b\ufeff")
"""Removes NUL, soft hyphens, zero-width spaces and byte order marks."""
_SPACE = r"[\t-\r\x1c-\x1f\x85\pZ]"
"""For RE2: any white space."""
_ODD_SPACE = r"[\t-\r\x1c-\x1f\x85\xa0\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}]"
"""For RE2: white space such as tabs and no-break spaces, but not the ordinary space."""


def plain_text(text: str) -> str:
    """Remove invisible characters, and replace line breaks, tabs and no-break spaces by ordinary spaces."""
    return text if text.isprintable() else " ".join(text.translate(_INVISIBLE).split())


def folded(text: str) -> str:
    """Return the normal form of a text.

    It ignores:

    * letter case, and how a letter is encoded: macOS writes ü as two characters;
    * the form of quotes and dashes, and what `plain_text` removes;
    * a period at the end;
    * zero decimals of a whole number: pandas writes 1 as 1.0 if a cell of the column is empty;
    * the time 00:00:00 after a date, which Parquet and JSON add.
    """
    if len(text) > LONGEST_FOLDED:
        return text
    text = unicodedata.normalize("NFKC", plain_text(text)).casefold().translate(_TYPESET)
    text = text.removesuffix(".") or text
    padded = _ZEROS.fullmatch(text) or _MIDNIGHT.fullmatch(text)
    return padded[1] if padded else text


def same_texts(texts: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Map each text that is not in `known` to the known text that is the same when `folded`, if there is just one."""
    exact = set(known)
    unknown = [text for text in texts if text not in exact]
    if not unknown or not known:
        return {}
    known_by_folded: dict[str, list[str]] = {}
    for text in known:
        known_by_folded.setdefault(folded(text), []).append(text)
    same = {}
    for text in unknown:
        candidates = known_by_folded.get(folded(text), [])
        if len(candidates) == 1:
            same[text] = candidates[0]
    return same


def exact_pattern(texts: Collection[str]) -> str:
    """Return a regular expression of RE2 for these texts, with any spaces around them."""
    return f"{_SPACE}*(?:{'|'.join(map(_escaped, sorted(texts)))}){_SPACE}*"


def folded_pattern(text: str) -> str:
    """Return a regular expression of RE2 for the texts that are the same as this one when `folded`."""
    text = folded(text)
    letters = re.findall("ss|.", text)  # "ss" stays together, because the single letter ß is folded to it.
    core = "".join(map(_spellings, letters))
    # What `folded` strips from the end of a text may follow, if the text is of the right kind.
    is_whole_number = _ZEROS.fullmatch(f"{text}.0") is not None
    is_date = _MIDNIGHT.fullmatch(f"{text} 00:00:00") is not None
    zeros = "(?:[.,]00?)?" if is_whole_number else ""
    midnight = r"(?:[ Tt]00:00:00(?:\.0{1,9})?)?" if is_date else ""
    padding = rf"(?:{_SPACE}|[\x00\xad\x{{200b}}\x{{feff}}])*"  # white space and invisible characters
    return rf"{padding}{core}{zeros}{midnight}\.?{padding}"


def _spellings(letters: str) -> str:
    """Return a regular expression for all that is folded to one letter, or to "ss"."""
    forms = ["".join(map(_letter_class, letters))]
    if letters == "ss":
        forms += ["\xdf", "\u1e9e"]  # the German sharp s, small and capital
    decomposed = unicodedata.normalize("NFD", letters)  # a letter and its accent apart
    if decomposed != letters:
        forms.append("".join(map(_letter_class, decomposed)))
    if letters == " ":  # `plain_text` reduces a run of white space with an odd one in it to a single space.
        forms.append(f"{_SPACE}*{_ODD_SPACE}{_SPACE}*")
    return f"(?:{'|'.join(forms)})"


def _escaped(text: str) -> str:
    """Return a text for RE2, with all but letters and digits written as character codes."""
    return "".join(letter if letter.isalnum() else rf"\x{{{ord(letter):x}}}" for letter in text)


def _letter_class(letter: str) -> str:
    """Return a regular expression for all letters that are folded to this one."""
    return f"[{_escaped(_variants_by_letter().get(letter, '') + letter)}]"


@cache
def _variants_by_letter() -> dict[str, str]:
    """Return the inverse of folding: for each folded letter, a string of the other characters that are folded to it."""
    letters: dict[str, str] = {}
    for letter in map(chr, range(0x10000)):
        if (same := unicodedata.normalize("NFKC", letter).casefold().translate(_TYPESET)) != letter:
            letters[same] = letters.get(same, "") + letter
    return letters
