"""Opens a table's file: tells its format by its content, unpacks a zip file, and makes one line of each error."""

import csv
import shutil
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import MAX_COLUMNS
from p2pfl.core.text import size_text
from p2pfl.tables.files.database import QUERY
from p2pfl.tables.files.encoding import compression_of, open_bytes, undecodable
from p2pfl.tables.files.memory import explaining_memory

MAX_BYTES = 64 << 30
"""The largest file, also when it is unpacked. A guess far above what members have: 300 million rows of 30 columns."""
# The first bytes of each binary format that can be read, and of other files that users mistake for tables.
_SIGNATURES = {
    b"PAR1": "Parquet", b"ARROW1": "Feather", b"FEA1": "Feather", b"\xff\xff\xff\xff": "Arrow",
    b"\xd0\xcf\x11\xe0": "workbook", b"PK\x03\x04": "zip", b"PK\x05\x06": "zip",
    bytes(12) + b"\xc2\xea\x81\x60": "SAS", b"HEADER RECORD*******": "SAS transport", b"<stata_dta>": "Stata",
    b"$FL2": "SPSS", b"$FL3": "SPSS",
}  # fmt: skip
_NO_TABLES = {
    b"SQLite format 3": "is a database of SQLite; write a query into a .sql file, and set P2PFL_DATABASE",
    b"%PDF": "is a PDF file; export the table as CSV",
    b"RDX": "is a file of R; export the table with write.csv",
    b"X\n\0\0": "is a file of R; export the table with write.csv",
    b"\xfd7zXZ": "is packed with xz; unpack it",
    b"7z\xbc\xaf": "is packed with 7-Zip; unpack it",
    b"Rar!\x1a": "is packed with RAR; unpack it",
    **{b"\x80" + bytes([n]): "is a pickle, which can run code; save the table as Parquet" for n in range(2, 6)},
}
_PARQUET_PAGE_STARTS = {b"\x15", b"\x2c"}
"""The bytes that follow `PAR1` in a Parquet file."""
_OLD_STATA_VERSIONS = range(102, 116)


@dataclass(frozen=True)
class Source:
    """A table's file, which may be a temporary one, and its format as `format_of` names it."""

    file: Path
    format: str


@contextmanager
def opened(path: Path, known_format: str | None = None) -> Iterator[Source]:
    """Yield a table's file; of a zip file, the one in it. Errors of reading within the context become one line.

    Args:
        path: the table.
        known_format: its format, even if it is in a zip file; None to tell it from the content.

    Raises:
        InvalidConfig: the file cannot be read, or holds something other than a table.
    """
    with _explaining_errors(path, "a table"), ExitStack() as stack:
        file = path
        # `format_of` may refuse a file by its first bytes. With a known format, it is asked only about zip files.
        may_be_zip = known_format is None or zipfile.is_zipfile(path)
        if may_be_zip and format_of(path) == "zip":
            file = stack.enter_context(unpacked(path))
        kind = known_format or format_of(file)
        if kind == "zip":
            raise InvalidConfig(f"{path}: has another zip file in it; unpack it")
        with _explaining_errors(path, kind):
            yield Source(file, kind)


@contextmanager
def _explaining_errors(path: Path, kind: str) -> Iterator[None]:
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    damages = (OSError, EOFError, pa.ArrowException, csv.Error, zipfile.BadZipFile, zlib.error, NotImplementedError)
    try:
        with explaining_memory(path):
            yield
    except FileNotFoundError as error:
        raise InvalidConfig(f"there is no file {path}; correct the path") from error
    except UnicodeError as error:
        raise undecodable(path, getattr(error, "encoding", "that was expected")) from error
    except damages as error:
        # Arrow's messages quote cells, which may be confidential.
        what = error.strerror if isinstance(error, OSError) and error.strerror else "it is damaged or incomplete"
        raise InvalidConfig(f"{path}: cannot be read as {kind}: {what}; check the file") from error


def format_of(path: Path) -> str:
    """Return the name of a file's format, such as `Parquet`; or `text`, `workbook`, `zip`, `query` or `folder`.

    A *query* is a .sql file, which is run on the member's database to get the table.

    Raises:
        InvalidConfig: the file is too large, or holds something other than a table.
        OSError: it cannot be read.
    """
    if path.is_dir():
        return "folder"
    verify_size(path, path.stat().st_size)
    if path.suffix.lower() == QUERY:
        return "query"
    with open_bytes(path) as file:
        head = bytes(file.read(4096))
    _refuse_other_content(path, head)
    kind = _binary_format(path, head)
    if kind is None:
        return _text_format(path, head)
    if compression_of(path):
        raise InvalidConfig(f"{path}: is a packed {kind} file; unpack it")
    return "workbook" if kind == "zip" and _is_workbook(path) else kind


def _refuse_other_content(path: Path, head: bytes) -> None:
    """Raise `InvalidConfig` if a file's first bytes show that it is no table."""
    # In a file of R, the first line has four bytes, such as "RDX3". Any other "RDX" begins the name of a column.
    if head.startswith(b"RDX") and head[4:5] != b"\n":
        return
    what = next((what for signature, what in _NO_TABLES.items() if head.startswith(signature)), None)
    if what is not None:
        raise InvalidConfig(f"{path}: {what}")


def _binary_format(path: Path, head: bytes) -> str | None:
    """Return the format that the first bytes of a file show; None for text."""
    kind = next((name for signature, name in _SIGNATURES.items() if head.startswith(signature)), None)
    if kind == "Parquet":  # A CSV file may begin with a column PAR1, too.
        has_parquet_page = head[4:5] in _PARQUET_PAGE_STARTS
        return kind if has_parquet_page or path.suffix.lower() == ".parquet" else None
    # Before version 13, Stata had no signature. Its files begin with the format's number, the byte order, 1 and 0.
    if kind is None and head[1:4] in {b"\1\1\0", b"\2\1\0"} and head[0] in _OLD_STATA_VERSIONS:
        return "Stata"
    return kind


def _text_format(path: Path, head: bytes) -> str:
    # Without zeros, byte-order marks and spaces, the start is the same in any encoding.
    start = b"".join(head.translate(None, b"\0\xef\xbb\xbf\xfe\xff").split()).lower()
    if start.startswith((b"<!doctype", b"<html", b"<?xml", b"<table")):
        raise InvalidConfig(f"{path}: is HTML or XML; open it in a spreadsheet, and save it as .xlsx or CSV")
    return "JSON" if start.startswith((b'{"', b"[{")) else "text"


def _is_workbook(path: Path) -> bool:
    with zipfile.ZipFile(path) as archive:
        return not {"xl/workbook.xml", "xl/workbook.bin", "content.xml"}.isdisjoint(archive.namelist())


def verify_size(path: Path, size: int) -> None:
    """Refuse a table of more than `MAX_BYTES` with `InvalidConfig`."""
    if size > MAX_BYTES:
        raise InvalidConfig(f"{path}: is larger than {size_text(MAX_BYTES)}; split it")


@contextmanager
def unpacked(path: Path) -> Iterator[Path]:
    """Yield the one table of a zip file, in a temporary folder that only this user can read.

    Raises:
        InvalidConfig: it has none or several, or a password.
    """
    with zipfile.ZipFile(path) as archive, TemporaryDirectory() as folder:
        files = [each for each in archive.infolist() if not each.is_dir() and not is_hidden(each.filename)]
        if len(files) != 1:
            names = ", ".join(repr(each.filename) for each in files[:5])
            raise InvalidConfig(
                f"{path}: is a zip file with {len(files)} files ({names}), and not one table; unpack it"
            )
        is_encrypted = files[0].flag_bits & 1
        if is_encrypted:
            raise InvalidConfig(f"{path}: is a zip file with a password; unpack it")
        verify_size(path, files[0].file_size)  # zipfile reads no more than that
        inner = Path(folder) / "table"  # It has no suffix, so that a packed .sql file is never run as a query.
        with archive.open(files[0]) as source, inner.open("wb") as target:
            shutil.copyfileobj(source, target)
        try:
            yield inner
        except InvalidConfig as error:
            error.rename(str(inner), str(path))
            raise


def is_hidden(name: str) -> bool:
    """Return whether a file is one that Spark or macOS put beside the data, such as `_SUCCESS` or `.DS_Store`.

    A name with "=", such as `_year=2024`, is a folder of a partitioned table, and holds data.
    """
    parts = PurePosixPath(name).parts
    return any(part.startswith((".", "_")) and "=" not in part for part in parts)


def verify_width(path: Path, columns: int) -> None:
    """Check the number of columns of a table that is read as a whole.

    Raises:
        InvalidConfig: there are too many.
    """
    if columns > MAX_COLUMNS:
        raise InvalidConfig(f"{path}: has {columns:,} columns, and at most {MAX_COLUMNS:,} are read; export fewer")
