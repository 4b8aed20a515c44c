"""Names the encoding of a table's text, and opens files that may be compressed.

A byte-order mark decides, else `reading.encoding`, else UTF-8. Nothing is guessed: text that does not fit is refused.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.faults import UnclearReading

CHUNK = 1 << 20
"""How many bytes of a file are read at a time."""
MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SETTING = "set reading.encoding for its dataset in peer.toml, or use --read encoding=NAME"
_USUAL = (
    "Excel's plain CSV is in cp1252 (Western), cp1250 (Central European), cp1251 (Cyrillic), cp1254 (Turkish), "
    "gb18030 (Chinese), cp932 (Japanese) or cp949 (Korean)"
)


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


def named_encoding(path: Path, declared: str | None) -> str:
    """Return the encoding that a file's byte-order mark or the member names, or else UTF-8. No row is looked at."""
    with open_bytes(path) as file:
        start = bytes(file.read(len(codecs.BOM_UTF32)))
    marked = next((encoding for mark, encoding in MARKS if start.startswith(mark)), None)
    return marked or verified_name(declared or "utf-8")


def encoding_of(path: Path, declared: str | None) -> str:
    """Return `named_encoding`, once the whole file is known to fit it.

    Raises:
        UnclearReading: see `verify_text`.
    """
    encoding = named_encoding(path, declared)
    verify_text(path, encoding)
    return encoding


def verify_text(path: Path, encoding: str) -> None:
    """Raise `UnclearReading` if a file does not decode, or if it is in UTF-8 and `encoding` would garble it."""
    if is_utf_8_instead(chunks_of(path), encoding):
        raise not_a_code_page(path, encoding)
    # UTF-16 without a mark can pass for any other encoding, but has a zero byte in each Latin letter and delimiter.
    has_zeros = is_like_ascii(encoding) and b"\0" in next(chunks_of(path), b"").partition(b"\n")[0]
    if has_zeros:
        raise UnclearReading(
            f"{path}: has zero bytes, as UTF-16 without a byte-order mark has",
            advice=f"save it as CSV in UTF-8, or {_SETTING}; Windows writes utf-16-le",
            setting="encoding",
        )
    if not _decodes(chunks_of(path), encoding):
        raise undecodable(path, encoding)


def undecodable(path: Path, encoding: str) -> UnclearReading:
    """Return the error for a file with bytes that are no text in its encoding."""
    advice = f"save it as CSV in UTF-8, or {_SETTING}; {_USUAL}"
    return UnclearReading(f"{path}: is not in the encoding {encoding}", advice=advice, setting="encoding")


def not_a_code_page(path: Path, encoding: str) -> UnclearReading:
    """Return the error for a file that `is_utf_8_instead`."""
    advice = "set the encoding to utf-8, or save the file as Excel's CSV UTF-8, whose byte-order mark decides"
    return UnclearReading(f"{path}: is in UTF-8, but reading.encoding is {encoding}", advice=advice, setting="encoding")


def is_utf_8_instead(chunks: Iterable[bytes], encoding: str) -> bool:
    """Return whether bytes for which a code page is named are valid UTF-8 beyond ASCII. Most code pages take those."""
    if codecs.lookup(encoding).name.startswith("utf-8") or not is_like_ascii(encoding):
        return False
    try:
        return sum(not text.isascii() for text in codecs.iterdecode(chunks, "utf-8")) > 0
    except UnicodeError:
        return False


def _decodes(chunks: Iterable[bytes], encoding: str) -> bool:
    decoder = codecs.getincrementaldecoder(encoding)("strict")
    try:
        for chunk in chunks:
            decoder.decode(chunk)
        decoder.decode(b"", final=True)
    except UnicodeError:
        return False
    return True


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
