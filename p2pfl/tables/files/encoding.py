"""Finds the encoding of a table's text, and opens files that may be compressed.

The first of these that applies decides:

1. a byte-order mark, or the zero bytes of UTF-16;
2. UTF-8, if the text is valid in it;
3. the declared `reading.encoding`;
4. a guess between two code pages, GBK (Chinese) and Windows-1252 (Western European), which comes with a note.
"""

import codecs
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import DP_LEAD
from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.notes import Note

CHUNK = 1 << 20
"""How many bytes of a file are read at a time."""
SAMPLE_LINES = 10_000
"""How many lines that are not pure ASCII are enough to guess an encoding."""
MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SIGNS = "€£§°²·•«»\xa0\xb4\u2013\u2014\u2018\u2019\u201c\u201d\u201e\u2026"
"""The characters beyond ASCII, other than letters, that are usual in Western European text."""
MIN_VOTES = 0.9
"""The share of the votes that a code page needs in `_guessed_code_page`. A guess. It is below 1 because Chinese names
have a few rare characters, whose bytes do not follow the usual pattern."""
_FOUR_BYTES = re.compile(rb"(?:[\x81-\xfe][0-9]){2}")
"""What GB 18030 writes in four bytes: letters with accents, fixed spaces and pictures. Elsewhere it hardly occurs."""
_ADVICE = "save it as CSV in UTF-8, or set reading.encoding under [data] in peer.toml"


class Detected(NamedTuple):
    """An encoding as Python names it, with a note for the table's owner if it was guessed."""

    encoding: str
    notes: list[Note]


def compression_of(path: Path) -> str | None:
    """Return a file's compression, as Arrow names it; None if it is not compressed."""
    with path.open("rb") as file:
        head = file.read(10)
    packers = {rb"\x1f\x8b": "gzip", rb"BZh\d1AY&SY": "bz2", rb"\x28\xb5\x2f\xfd": "zstd"}
    return next((name for start, name in packers.items() if re.match(start, head)), None)


def open_bytes(path: Path) -> Any:
    """Open a file as a stream of Arrow, which unpacks gzip, bzip2 and Zstandard."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    return pa.input_stream(str(path), compression=compression_of(path))


def chunks_of(path: Path) -> Iterator[bytes]:
    """Yield a file's content in pieces."""
    with open_bytes(path) as file:
        while chunk := file.read(CHUNK):
            yield bytes(chunk)


def encoding_of(path: Path, declared: str | None) -> Detected:
    """Return the encoding of a whole file.

    Raises:
        UnclearReading: the text is not UTF-8, no encoding is declared, and no code page clearly fits.
    """
    chunks = chunks_of(path)
    first_chunk = next(chunks, b"")
    if detected := _shown_by_start(first_chunk):
        return detected
    sample = _sample_if_not_utf8(first_chunk, chunks)
    if sample is None:
        return Detected("utf-8", [])
    if declared is not None:
        return Detected(verified_name(declared), [])
    whole_lines = sample[: sample.rfind(b"\n") + 1]  # The sample may end within a character.
    if detected := _guessed_code_page(whole_lines or sample):
        return detected
    raise UnclearReading(f"{path}: is not UTF-8", advice=_ADVICE, setting="encoding")


def _sample_if_not_utf8(first_chunk: bytes, later_chunks: Iterator[bytes]) -> bytes | None:
    """Return None if a file is valid UTF-8. Otherwise return its bytes from the first invalid one, up to two chunks."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        decoder.decode(first_chunk)
        for chunk in later_chunks:
            decoder.decode(chunk)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        rest_of_chunk = error.object[error.start :]
        return rest_of_chunk + next(later_chunks, b"")
    return None


def usual_encoding(path: Path, declared: str | None) -> str:
    """Return the encoding of most lines of a file. A few lines in another encoding do not change the result."""
    if detected := _shown_by_start(next(chunks_of(path), b"")):
        return detected.encoding
    # Lines of pure ASCII fit every candidate, so only the others are counted.
    utf8_count = 0
    other_lines: list[bytes] = []
    for chunk in chunks_of(path):
        lines = [] if chunk.isascii() else [line for line in chunk.splitlines() if not line.isascii()]
        not_utf8 = [line for line in lines if not _decodes(line, "utf-8")]
        utf8_count += len(lines) - len(not_utf8)
        other_lines += not_utf8
        if utf8_count + len(other_lines) > SAMPLE_LINES:
            break
    if not utf8_count and not other_lines:
        # The file is pure ASCII today. Rows that are added later may well be in the declared encoding.
        return declared if declared is not None and is_like_ascii(declared) else "utf-8"
    if utf8_count >= len(other_lines):
        return "utf-8"
    encoding = encoding_of_texts(other_lines, declared, otherwise="utf-8").encoding
    if declared is None and encoding == "utf-8":  # One damaged line can keep a code page from fitting them all.
        return _code_page_of_most(other_lines[:SAMPLE_LINES]) or encoding
    return encoding


def _code_page_of_most(lines: Sequence[bytes]) -> str | None:
    """Return the code page that nearly all lines suggest, each by itself; None if there is none."""
    guesses = Counter(detected.encoding for detected in map(_guessed_code_page, lines) if detected)
    needed = max(MIN_VOTES * len(lines), len(lines) - DP_LEAD + 1)
    return next((encoding for encoding, votes in guesses.items() if votes >= needed), None)


def encoding_of_texts(texts: Sequence[bytes], declared: str | None, *, otherwise: str) -> Detected:
    """Return the encoding of a file, given its strings that are not pure ASCII. It is `otherwise` if nothing fits."""
    if texts and all(_decodes(text, "utf-8") for text in texts):
        return Detected("utf-8", [])
    if declared is not None:
        return Detected(verified_name(declared), [])
    if not texts:
        return Detected("utf-8", [])
    if detected := _guessed_code_page(b"\n".join(texts[:SAMPLE_LINES])):
        return detected
    unclear = Note("misfit", f"its encoding is unclear, and is taken for {otherwise}; {_ADVICE}", setting="encoding")
    return Detected(otherwise, [unclear])


def is_like_ascii(encoding: str) -> bool:
    """Return whether an encoding writes letters, separators and the ends of lines as ASCII does; UTF-16 does not."""
    with suppress(UnicodeError):
        return b"a,1\n".decode(verified_name(encoding)) == "a,1\n"
    return False


def verified_name(declared: str) -> str:
    """Return the name of an encoding; raise `InvalidConfig` if Python does not know it."""
    try:
        "a".encode(declared)
    except (LookupError, ValueError) as error:
        raise InvalidConfig(f"[data] reading.encoding: Python knows no encoding {declared!r}; correct it") from error
    return declared


def _shown_by_start(start: bytes) -> Detected | None:
    """Return the encoding that the start of a file shows: by a byte-order mark, or by the zeros of UTF-16."""
    for mark, encoding in MARKS:
        if start.startswith(mark):
            return Detected(encoding, [])
    if (utf16 := _utf16_without_mark(start)) is not None:
        return Detected(utf16, [Note("layout", "read as UTF-16, although it has no byte-order mark")])
    return None


def _utf16_without_mark(text: bytes) -> str | None:
    """Return the kind of UTF-16 that a text looks like, or None. In UTF-16, one byte of most Latin letters is 0."""
    if len(text) < 2:
        return None
    letters = len(text) // 2
    zeros_in_first_bytes = text[0::2].count(0)
    zeros_in_second_bytes = text[1::2].count(0)
    if zeros_in_second_bytes > letters / 2 and not zeros_in_first_bytes:
        return "utf-16-le"
    if zeros_in_first_bytes > letters / 2 and not zeros_in_second_bytes:
        return "utf-16-be"
    return None


def _guessed_code_page(text: bytes) -> Detected | None:
    """Guess whether a text is in GBK or in Windows-1252; None if it is clearly neither.

    Each run of bytes beyond ASCII has a vote. A Chinese character is a pair of bytes from 0xA1 on, so a Chinese word
    is a run of even length. A Western European letter with an accent is mostly a run of one byte. GBK is read as its
    superset, GB 18030.
    """
    voting_text = _FOUR_BYTES.sub(b"", text)  # Characters of four bytes would vote for the West.
    runs = [run.group() for run in re.finditer(rb"[\x80-\xff]+", voting_text)]
    # Two such bytes inside a Latin word, as in "Größe", look like a Chinese character, but vote for the West.
    inside_words = len(re.findall(rb"(?<=[A-Za-z])[\xc0-\xff]{2}(?=[A-Za-z])", voting_text))
    chinese_votes = sum(len(run) % 2 == 0 and min(run) >= 0xA1 for run in runs) - inside_words
    western_votes = sum(len(run) == 1 for run in runs) + inside_words
    if chinese_votes >= MIN_VOTES * len(runs) and _decodes(text, "gb18030"):
        encoding, name = "gb18030", "GBK"
    elif western_votes >= MIN_VOTES * len(runs) and _is_western(text):
        encoding, name = "cp1252", "Windows-1252"
    else:
        return None
    note = Note("layout", f"is not UTF-8, and is read as {name}; if that is wrong, {_ADVICE}", setting="encoding")
    return Detected(encoding, [note])


def _decodes(text: bytes, encoding: str) -> bool:
    try:
        text.decode(encoding)
    except UnicodeDecodeError:
        return False
    return True


def _is_western(text: bytes) -> bool:
    """Return whether a text, read as Windows-1252, has only letters and `_SIGNS` beyond ASCII.

    That rules out some other code pages: the Polish ł and ż of Windows-1250, for example, come out as ³ and ¿.
    """
    if not _decodes(text, "cp1252"):
        return False
    beyond_ascii = {each for each in text.decode("cp1252") if not each.isascii()}
    return all(each.isalpha() or each in _SIGNS for each in beyond_ascii)
