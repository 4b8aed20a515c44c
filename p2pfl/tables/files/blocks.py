"""Cuts a text file into blocks of whole lines in UTF-8. A line gets the same bytes in whichever block it is."""

import codecs
import re
from collections.abc import Iterator
from pathlib import Path

from p2pfl.tables.files.encoding import is_like_ascii, open_bytes

MAX_ROW_BYTES = 1 << 22
BLOCK_BYTES = 1 << 22
"""How much is read at once. It must not exceed `MAX_ROW_BYTES`, since only a block's first line is measured."""
_LINE_END = re.compile(rb"\r\n?|\n")
_MARKS_AT_LINE_START = re.compile(rb"\xef\xbb\xbf(?<![^\r\n]...)(?:\xef\xbb\xbf)*")
"""Byte-order marks. They also stand where files were joined."""
_STATELESS = re.compile(r"utf-8|ascii|cp125\d|cp9(?:32|49|50)|iso8859-\d+|gbk|gb18030|big5|shift_jis")
"""Encodings in which a line of a valid text decodes as it does alone. Others may have shifts that outlast a line."""


def text_blocks(
    path: Path, encoding: str, *, skip: int = 0, errors: str = "replace", longest: int = MAX_ROW_BYTES
) -> Iterator[bytes | None]:
    """Yield many lines at once, each with its end; and None in place of a line of more than `longest` bytes.

    The first `skip` lines are left out. `errors` is as for `bytes.decode`.
    """
    chunks = _chunks(path)
    encoding = codecs.lookup(encoding).name.removesuffix("-sig")
    if not is_like_ascii(encoding):  # In UTF-16, the ends of lines cannot be found in the bytes.
        chunks = (text.encode(errors="replace") for text in codecs.iterdecode(chunks, encoding, errors))
        encoding = "utf-8"
    for block in _whole_lines(chunks, longest):
        if block is None:
            if not skip:
                yield None
            skip = max(0, skip - 1)
            continue
        start = 0
        while skip and (line_end := _LINE_END.search(block, start)):
            start = line_end.end()
            skip -= 1
        if start < len(block):
            yield _in_utf_8(block[start:], encoding, errors)


def _chunks(path: Path) -> Iterator[bytes]:
    with open_bytes(path) as file:
        while chunk := file.read(BLOCK_BYTES):
            yield chunk


def _whole_lines(chunks: Iterator[bytes], longest: int) -> Iterator[bytes | None]:
    # Text can grow when it is converted to UTF-8.
    pieces = (chunk[at : at + BLOCK_BYTES] for chunk in chunks for at in range(0, len(chunk), BLOCK_BYTES))
    begun = bytearray()  # the start of a line whose end has not been read yet
    follows_return = False
    for piece in pieces:
        start = 1 if follows_return and piece.startswith(b"\n") else 0
        follows_return = piece.endswith(b"\r")
        first_end = _LINE_END.search(piece, start)
        if first_end is None:
            if len(begun) <= longest:
                begun += piece[start:]
            continue
        if len(begun) + first_end.start() - start > longest:
            yield None
            begun.clear()
            start = first_end.end()
        last_feed = piece.rfind(b"\n")
        end = max(last_feed, piece.rfind(b"\r", last_feed + 1)) + 1
        yield b"".join([begun, memoryview(piece)[start:end]])
        begun = bytearray(piece[end:])
    if begun:
        yield bytes(begun) + b"\n" if len(begun) <= longest else None


def _in_utf_8(lines: bytes, encoding: str, errors: str) -> bytes:
    if not _STATELESS.fullmatch(encoding):
        converted = _each_in_utf_8(lines, encoding, errors)
    elif lines.isascii():
        return lines
    else:
        try:
            text = lines.decode(encoding)
            converted = lines if encoding == "utf-8" else text.encode()
        except UnicodeError:  # A broken letter must not reach into the next line.
            converted = _each_in_utf_8(lines, encoding, errors)
    return _MARKS_AT_LINE_START.sub(b"", converted) if b"\xef" in converted else converted


def _each_in_utf_8(lines: bytes, encoding: str, errors: str) -> bytes:
    converted = []
    for line in lines.splitlines(keepends=True):
        content = line.rstrip(b"\r\n")
        text = content.decode(encoding, errors).replace("\r", " ").replace("\n", " ")  # UTF-7 can hide a line break.
        converted += [text.encode(errors="replace"), line[len(content) :]]
    return b"".join(converted)
