"""Finds the encoding of a text file: by its byte-order mark, else UTF-8, else the code page that its letters show."""

import codecs
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig

CHUNK = 1 << 20
"""Bytes that are looked at together."""
MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SIGNS = "€£§°²·•«»\xa0\xb4\u2013\u2014\u2018\u2019\u201c\u201d\u201e\u2026"
CLEAR = 0.9
"""The share of letters that must fit one code page. A guess: names have a few letters that only GBK's extension has."""
_FOUR_BYTES = re.compile(rb"(?:[\x81-\xfe][0-9]){2}")
"""What GB 18030 writes in four bytes: letters with accents, fixed spaces and pictures. Elsewhere it hardly occurs."""
_HOW = "save it as CSV in UTF-8, or set reading.encoding under [data] in peer.toml"


def compression_of(path: Path) -> str | None:
    """Return with what a file is packed, as Arrow names it."""
    with path.open("rb") as file:
        head = file.read(10)
    packers = {rb"\x1f\x8b": "gzip", rb"BZh\d1AY&SY": "bz2", rb"\x28\xb5\x2f\xfd": "zstd"}
    return next((name for start, name in packers.items() if re.match(start, head)), None)


def open_bytes(path: Path) -> Any:
    """Open a file as a stream of Arrow, which unpacks gzip, bzip2 and Zstandard."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    return pa.input_stream(str(path), compression=compression_of(path))


def encoding_of(path: Path, named: str | None) -> tuple[str, str]:
    """Return the encoding of a whole file, as Python names it, and a line about it if that is a conclusion.

    `named` is the member's answer for files that are not UTF-8.

    Raises:
        InvalidConfig: the text is not UTF-8, and could be of several code pages.
    """
    decoder = codecs.getincrementaldecoder("utf-8")()
    chunks = chunks_of(path)
    first = next(chunks, b"")
    for mark, encoding in MARKS:
        if first.startswith(mark):
            return encoding, ""
    if (wide := _wide(first)) is not None:
        return wide, "read as UTF-16, although it has no byte-order mark"
    chunk = first
    try:
        while chunk:
            decoder.decode(chunk)
            chunk = next(chunks, b"")
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        rest = error.object[error.start :] + next(chunks, b"")
        return _code_page(path, rest, named)
    return "utf-8", ""


def chunks_of(path: Path) -> Iterator[bytes]:
    """Yield a file's content in pieces."""
    with open_bytes(path) as file:
        while chunk := file.read(CHUNK):
            yield bytes(chunk)


def _wide(text: bytes) -> str | None:
    """Return the byte order of UTF-16 without a mark: the upper bytes of most Latin letters and separators are 0."""
    pairs = len(text) // 2
    for start, encoding in ((1, "utf-16-le"), (0, "utf-16-be")):
        if pairs and text[start::2].count(0) > pairs / 2 and not text[1 - start :: 2].count(0):
            return encoding
    return None


def _code_page(path: Path, text: bytes, named: str | None) -> tuple[str, str]:
    """Return the encoding that the member named, or tell GBK from Windows' Western European page.

    Chinese words are pairs of bytes from 0xA1 on. In Western European ones, a letter with an accent stands between
    letters of ASCII, or alone.
    """
    if named is not None:
        try:
            codecs.getincrementaldecoder(named)().decode(b"")
        except (LookupError, TypeError) as error:
            raise InvalidConfig(f"[data] reading.encoding: Python knows no encoding {named!r}; correct it") from error
        return named, ""
    text = text[: text.rfind(b"\n") + 1] or text
    usual = _FOUR_BYTES.sub(b"", text)
    runs = [run.group() for run in re.finditer(rb"[\x80-\xff]+", usual)]
    inside = len(re.findall(rb"(?<=[A-Za-z])[\xc0-\xff]{2}(?=[A-Za-z])", usual))
    pairs = sum(len(run) % 2 == 0 and min(run) >= 0xA1 for run in runs) - inside
    single = sum(len(run) == 1 for run in runs) + inside
    found = None
    if pairs >= CLEAR * len(runs) and _decodes(text, "gb18030"):
        found = "gb18030", "GBK"
    elif single >= CLEAR * len(runs) and _is_western(text):
        found = "cp1252", "Windows-1252"
    if found is None:
        raise InvalidConfig(f"{path}: is not UTF-8; {_HOW}")
    encoding, name = found
    return encoding, f"is not UTF-8, and is read as {name}; if that is wrong, {_HOW}"


def _decodes(text: bytes, encoding: str) -> bool:
    try:
        text.decode(encoding)
    except UnicodeDecodeError:
        return False
    return True


def _is_western(text: bytes) -> bool:
    """Return whether all letters beyond ASCII are usual in Western Europe; Polish ones would be ³ and ¿."""
    if not _decodes(text, "cp1252"):
        return False
    found = {each for each in text.decode("cp1252") if not each.isascii()}
    return all(each.isalpha() or each in _SIGNS for each in found)
