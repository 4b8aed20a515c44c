"""Tells a table's format by its content, and reads those that Arrow reads with their types, such as Parquet."""

import csv
import json
import re
import shutil
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import unquote

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import MAX_COLUMNS
from p2pfl.core.text import size_text
from p2pfl.tables.arrow import undictionary
from p2pfl.tables.database import QUERY
from p2pfl.tables.encoding import compression_of, encoding_of, open_bytes
from p2pfl.tables.values import column_part, joined

MAX_BYTES = 64 << 30
"""The largest file, also when it is unpacked. A guess far above what members have: 300 million rows of 30 columns."""
MAX_PARTS = 100_000
"""Of a folder. A guess."""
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
_NO_PARTITION = "__HIVE_DEFAULT_PARTITION__"


@dataclass(frozen=True)
class Source:
    """A table's file, which may be a temporary one, and its format as `format_of` names it."""

    file: Path
    format: str


@contextmanager
def opened(path: Path, kind: str | None = None) -> Iterator[Source]:
    """Yield a table's file; of a zip file, the one in it. Errors of reading within the context become one line.

    Args:
        path: the table.
        kind: its format, if its content is not to be asked.

    Raises:
        InvalidConfig: the file cannot be read, or holds something other than a table.
    """
    with _readable(path, "a table"), ExitStack() as stack:
        file = path
        if (kind is None or zipfile.is_zipfile(path)) and format_of(path) == "zip":
            file = stack.enter_context(unpacked(path))
        kind = kind or format_of(file)
        if kind == "zip":
            raise InvalidConfig(f"{path}: has another zip file in it; unpack it")
        with _readable(path, kind):
            yield Source(file, kind)


@contextmanager
def _readable(path: Path, kind: str) -> Iterator[None]:
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    damages = (OSError, EOFError, pa.ArrowException, csv.Error, zipfile.BadZipFile, zlib.error, NotImplementedError)
    try:
        yield
    except FileNotFoundError as error:
        raise InvalidConfig(f"there is no file {path}; correct the path") from error
    except UnicodeError as error:
        encoding = getattr(error, "encoding", "that was expected")
        raise InvalidConfig(f"{path}: is not in the encoding {encoding}; save it as CSV in UTF-8") from error
    except damages as error:
        # Arrow's messages quote cells, which may be confidential.
        what = error.strerror if isinstance(error, OSError) and error.strerror else "it is damaged or incomplete"
        raise InvalidConfig(f"{path}: cannot be read as {kind}: {what}; check the file") from error


def format_of(path: Path) -> str:
    """Return the name of a file's format, such as `Parquet`; or `text`, `workbook`, `zip`, `query` or `folder`.

    Raises:
        InvalidConfig: the file is too large, or holds something other than a table.
        OSError: it cannot be read.
    """
    if path.is_dir():
        return "folder"
    _verify_size(path, path.stat().st_size)
    if path.suffix.lower() == QUERY:
        return "query"
    with open_bytes(path) as file:
        head = bytes(file.read(4096))
    for signature, what in _NO_TABLES.items():
        is_column_name = signature == b"RDX" and head[4:5] != b"\n"  # R writes RDX3 and the end of a line
        if head.startswith(signature) and not is_column_name:
            raise InvalidConfig(f"{path}: {what}")
    kind = next((name for signature, name in _SIGNATURES.items() if head.startswith(signature)), None)
    if kind == "Parquet" and head[4:5] not in {b"\x15", b"\x2c"} and path.suffix.lower() != ".parquet":
        kind = None  # a header that begins with a column PAR1
    # Before version 13, Stata had no signature. Its files begin with the format's number, the byte order, 1 and 0.
    if kind is None and head[1:4] in {b"\1\1\0", b"\2\1\0"} and 102 <= head[0] <= 115:
        kind = "Stata"
    if kind is None:
        return _text_format(path, head)
    if compression_of(path):
        raise InvalidConfig(f"{path}: is a packed {kind} file; unpack it")
    return "workbook" if kind == "zip" and _is_workbook(path) else kind


def _text_format(path: Path, head: bytes) -> str:
    start = b"".join(head.translate(None, b"\0\xef\xbb\xbf\xfe\xff").split()).lower()  # in any encoding
    if start.startswith((b"<!doctype", b"<html", b"<?xml", b"<table")):
        raise InvalidConfig(f"{path}: is HTML or XML; open it in a spreadsheet, and save it as .xlsx or CSV")
    return "JSON" if start.startswith((b'{"', b"[{")) else "text"


def _is_workbook(path: Path) -> bool:
    with zipfile.ZipFile(path) as archive:
        return not {"xl/workbook.xml", "xl/workbook.bin", "content.xml"}.isdisjoint(archive.namelist())


def _verify_size(path: Path, size: int) -> None:
    if size > MAX_BYTES:
        raise InvalidConfig(f"{path}: is larger than {size_text(MAX_BYTES)}; split it")


@contextmanager
def unpacked(path: Path) -> Iterator[Path]:
    """Yield the one table of a zip file, in a temporary folder that only this user can read.

    Raises:
        InvalidConfig: it has none or several, or a password.
    """
    with zipfile.ZipFile(path) as archive, TemporaryDirectory() as folder:
        files = [each for each in archive.infolist() if not each.is_dir() and not _is_hidden(each.filename)]
        if len(files) != 1:
            names = ", ".join(repr(each.filename) for each in files[:5])
            raise InvalidConfig(
                f"{path}: is a zip file with {len(files)} files ({names}), and not one table; unpack it"
            )
        if files[0].flag_bits & 1:
            raise InvalidConfig(f"{path}: is a zip file with a password; unpack it")
        _verify_size(path, files[0].file_size)  # zipfile reads no more than that
        inner = Path(folder) / "table"  # without the ending, so that nobody can have a query run
        with archive.open(files[0]) as source, inner.open("wb") as target:
            shutil.copyfileobj(source, target)
        try:
            yield inner
        except InvalidConfig as error:
            error.rename(str(inner), str(path))
            raise


def _is_hidden(name: str) -> bool:
    """Return whether a file is one that Spark or macOS put beside the data."""
    parts = PurePosixPath(name).parts
    return any(part.startswith((".", "_")) and "=" not in part for part in parts)


def read_typed(
    path: Path, kind: str, choose: Callable[[Sequence[str]], list[int]], encoding: str | None
) -> tuple[list[str], Any]:
    """Return the names of all columns, and an Arrow table of those at the positions that `choose` gives for them.

    The table's columns are named by their position.

    Raises:
        InvalidConfig: the file cannot be read, and the message can say why.
        ArrowException: it is damaged.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
    import pyarrow.parquet as pq  # noqa: PLC0415

    if kind == "Parquet":
        with pq.ParquetFile(path) as file:
            names = file.schema_arrow.names
            places = choose(names)
            table = file.read(columns=[names[place] for place in places] if len(set(names)) == len(names) else None)
    else:
        table = _read_whole(path, kind, encoding)
        names = table.column_names
        places = choose(names)
    columns = table.columns if table.num_columns == len(places) else [table.column(place) for place in places]
    return names, pa.table({str(place): _plain(cells) for place, cells in zip(places, columns, strict=True)})


def _read_whole(path: Path, kind: str, encoding: str | None) -> Any:
    import pyarrow as pa  # noqa: PLC0415
    from pyarrow import feather  # noqa: PLC0415

    match kind:
        case "folder":
            return _read_parts(path)
        case "Feather":
            return feather.read_table(path)
        case "Arrow":
            with pa.OSFile(str(path)) as file:
                return pa.ipc.open_stream(file).read_all()
    return _read_json(path, encoding)


def _read_parts(folder: Path) -> Any:
    """Read Parquet parts in the order of their names. A folder `year=2024` gives a column, as for Spark."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.parquet as pq  # noqa: PLC0415

    if (folder / "_delta_log").exists():
        raise InvalidConfig(
            f"{folder}: is a table of Delta Lake, whose folder keeps deleted rows; export it as Parquet"
        )
    visible = (
        file for file in folder.rglob("*") if file.is_file() and not _is_hidden(file.relative_to(folder).as_posix())
    )
    files = sorted(islice(visible, MAX_PARTS + 1))
    if not 0 < len(files) <= MAX_PARTS:
        raise InvalidConfig(f"{folder}: is a folder without 1 to {MAX_PARTS:,} Parquet parts; name a table's file")
    _verify_size(folder, sum(file.stat().st_size for file in files))
    parts: list[Any] = []
    for file in files:
        with file.open("rb") as start:
            if start.read(4) != b"PAR1":
                raise InvalidConfig(f"{folder}: is a folder, and {file.name} is no Parquet part; name a table's file")
        with pq.ParquetFile(file) as source:
            part = source.read()
        cells = {name: _plain(undictionary(part[name])) for name in part.column_names}
        for name, equals, value in (unquote(each).partition("=") for each in file.relative_to(folder).parts[:-1]):
            if equals:
                cells.setdefault(name, pa.repeat("" if value == _NO_PARTITION else value, len(part)))
        if parts and (odd := set(cells) ^ set(parts[0].column_names)):
            raise InvalidConfig(
                f"{folder}: only one of {files[0].name} and {file.name} has {min(odd)!r}; write all alike"
            )
        parts.append(pa.table(cells))
    try:
        return pa.concat_tables(parts, promote_options="permissive")
    except pa.ArrowException as error:
        raise InvalidConfig(f"{folder}: a column has different types in the parts; write all alike") from error


def _read_json(path: Path, encoding: str | None) -> Any:
    """Read an object in each line, or one list of objects."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.json as arrow_json  # noqa: PLC0415

    encoding, _ = encoding_of(path, encoding)
    with suppress(pa.ArrowException), open_bytes(path) as file:  # it takes only lines in UTF-8, and one type a column
        return _with_rows(path, arrow_json.read_json(file))
    with open_bytes(path) as file:
        text = bytes(file.read()).decode(encoding).strip()
    lines = [text] if text.startswith("[") else text.split("\n")
    rows = []
    for number, line in enumerate(lines, 1):
        try:
            value = json.loads(line) if line.strip() else []
        except (ValueError, RecursionError) as error:
            where = number - 1 + getattr(error, "lineno", 1)
            raise InvalidConfig(f"{path}: line {where} is no valid JSON; write one object in each line") from error
        rows += value if isinstance(value, list) else [value]
    if not all(isinstance(row, dict) for row in rows):
        raise InvalidConfig(f"{path}: is JSON, but no table; write one object in each line")
    names = dict.fromkeys(name for row in rows for name in row)
    verify_width(path, len(names))
    return pa.table({name: column_part([row.get(name) for row in rows]) for name in names})


def _with_rows(path: Path, table: Any) -> Any:
    """Return a table of JSON, unless it is a single object whose values hold the data."""
    import pyarrow as pa  # noqa: PLC0415

    if len(table) == 1 and any(pa.types.is_nested(cells.type) for cells in table.columns[:3]):
        raise InvalidConfig(f"{path}: is JSON, but no table; write one object in each line")
    return table


def verify_width(path: Path, columns: int) -> None:
    """Check the number of columns of a table that is read as a whole.

    Raises:
        InvalidConfig: there are too many.
    """
    if columns > MAX_COLUMNS:
        raise InvalidConfig(f"{path}: has {columns:,} columns, and at most {MAX_COLUMNS:,} are read; export fewer")


def _plain(cells: Any) -> Any:
    """Return a column in one of the types that all of Arrow's functions take. Lists and records stay what they are."""
    import pyarrow as pa  # noqa: PLC0415

    types = pa.types
    kind = cells.type
    if types.is_string_view(kind) or types.is_null(kind):
        return cells.cast(pa.large_string())
    if types.is_float16(kind):
        return cells.cast(pa.float64())
    if types.is_duration(kind):
        seconds = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}[kind.unit]
        return pa.chunked_array([pa.array(cells.cast(pa.int64()).to_numpy() * seconds, from_pandas=True)])
    if types.is_timestamp(kind) and kind.tz and re.fullmatch(r"[+-]\d\d:\d\d", kind.tz):
        return cells.cast(pa.timestamp(kind.unit))  # older versions of Arrow cannot write such a zone
    usual = (types.is_integer, types.is_floating, types.is_boolean, types.is_string, types.is_large_string,
             types.is_date, types.is_time, types.is_timestamp, types.is_decimal128, types.is_decimal256)  # fmt: skip
    inner = kind.value_type if types.is_dictionary(kind) else kind
    if any(test(inner) for test in usual):
        return cells
    if types.is_nested(kind) and not types.is_union(kind) and not types.is_run_end_encoded(kind):
        return cells if "view" not in str(kind) else pa.chunked_array([pa.array(cells.to_pylist())])
    return joined([column_part(cells.to_pylist())])
