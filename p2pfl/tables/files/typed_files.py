"""Reads the typed formats: Parquet, a folder of Parquet parts, Feather, Arrow and JSON.

Columns are cast to a few common types, so that the rest of the package need not handle the rare ones.
"""

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.arrow import undictionary
from p2pfl.tables.files.encoding import encoding_of, open_bytes
from p2pfl.tables.files.formats import is_hidden, verify_size, verify_width
from p2pfl.tables.files.memory import verify_room
from p2pfl.tables.values import column_part, joined

MAX_PARTS = 100_000
"""The most Parquet files in a folder that is read as one table. A guess."""
_NO_PARTITION = "__HIVE_DEFAULT_PARTITION__"
"""What Spark writes in a folder's name for a missing value."""


def read_typed(
    path: Path, kind: str, choose: Callable[[Sequence[str]], list[int]], encoding: str | None
) -> tuple[list[str], Any]:
    """Return the names of all columns of a file, and an Arrow table of the chosen columns.

    A file may have the same name twice, so the table's columns are named by their positions in the file: "0", "3", ...

    Args:
        path: the file, or the folder of parts.
        kind: its format: "Parquet", "folder", "Feather", "Arrow" or "JSON".
        choose: gets the names of all columns, and returns the positions of those to read, in ascending order.
        encoding: of a JSON file that is not UTF-8.

    Raises:
        InvalidConfig: the file cannot be read, and the message can say why.
        ArrowException: it is damaged.
    """
    if kind == "Parquet":
        (whole,) = parquet_batches(path, choose, None)
        return whole
    table = _read_whole(path, kind, encoding)
    return table.column_names, _by_position(table, choose(table.column_names))


def parquet_batches(
    path: Path, choose: Callable[[Sequence[str]], list[int]], size: int | None
) -> Iterator[tuple[list[str], Any]]:
    """Do `read_typed` for a Parquet file, in at least one batch of about `size` bytes; for None, in one."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
    import pyarrow.parquet as pq  # noqa: PLC0415

    with pq.ParquetFile(path, pre_buffer=False) as file:
        names = file.schema_arrow.names
        places = choose(names)
        # Parquet selects columns by their names. If these are not unique, all columns have to be read.
        are_names_unique = len(set(names)) == len(names)
        names_to_read = [names[place] for place in places] if are_names_unique else None
        row_bytes = 8 * (len(places) + 1)
        if size is None or file.metadata.num_rows * row_bytes <= size:
            verify_room(file.metadata.num_rows * row_bytes)
            yield names, _by_position(file.read(columns=names_to_read), places)
            return
        for batch in file.iter_batches(1 + size // row_bytes, columns=names_to_read, use_threads=False):
            yield names, _by_position(pa.Table.from_batches([batch]), places)


def _by_position(table: Any, places: list[int]) -> Any:
    """Return the chosen columns of a table, which has either these only, or all of the file."""
    import pyarrow as pa  # noqa: PLC0415

    columns = table.columns if table.num_columns == len(places) else [table.column(place) for place in places]
    return pa.table({str(place): _in_common_type(cells) for place, cells in zip(places, columns, strict=True)})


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

    if (folder / "_delta_log").exists():
        raise InvalidConfig(
            f"{folder}: is a table of Delta Lake, whose folder keeps deleted rows; export it as Parquet"
        )
    visible = (
        file for file in folder.rglob("*") if file.is_file() and not is_hidden(file.relative_to(folder).as_posix())
    )
    files = sorted(islice(visible, MAX_PARTS + 1))
    if not 0 < len(files) <= MAX_PARTS:
        raise InvalidConfig(f"{folder}: is a folder without 1 to {MAX_PARTS:,} Parquet parts; name a table's file")
    verify_size(folder, sum(file.stat().st_size for file in files))
    parts: list[Any] = []
    for file in files:
        cells = _read_part(folder, file)
        if parts and (unshared_names := set(cells) ^ set(parts[0].column_names)):
            raise InvalidConfig(
                f"{folder}: only one of {files[0].name} and {file.name} has {min(unshared_names)!r}; write all alike"
            )
        parts.append(pa.table(cells))
    try:
        return pa.concat_tables(parts, promote_options="permissive")
    except pa.ArrowException as error:
        raise InvalidConfig(f"{folder}: a column has different types in the parts; write all alike") from error


def _read_part(folder: Path, file: Path) -> dict[str, Any]:
    """Return the columns of a Parquet part by name, with one more for each folder such as `year=2024` on its path."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.parquet as pq  # noqa: PLC0415

    with file.open("rb") as start:
        if start.read(4) != b"PAR1":
            raise InvalidConfig(f"{folder}: is a folder, and {file.name} is no Parquet part; name a table's file")
    with pq.ParquetFile(file) as source:
        part = source.read()
    cells = {name: _in_common_type(undictionary(part[name])) for name in part.column_names}
    for subfolder in file.relative_to(folder).parent.parts:
        name, equals, value = unquote(subfolder).partition("=")
        if equals:
            cells.setdefault(name, pa.repeat("" if value == _NO_PARTITION else value, len(part)))
    return cells


def _read_json(path: Path, encoding: str | None) -> Any:
    """Read a JSON file that has an object in each line, or one list of objects. Each object is a row."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.json as arrow_json  # noqa: PLC0415

    encoding = encoding_of(path, encoding)
    # Arrow's reader is fast, but needs UTF-8, an object in each line, and one type in each column.
    if encoding.startswith("utf-8"):
        with suppress(pa.ArrowException), open_bytes(path) as file:
            table = arrow_json.read_json(file)
            _verify_has_rows(path, table)
            return table
    return _read_json_in_python(path, encoding)


def _verify_has_rows(path: Path, table: Any) -> None:
    """Refuse a file such as `{"data": [...]}`, which Arrow reads as a single row with all data nested in its cells."""
    import pyarrow as pa  # noqa: PLC0415

    if len(table) == 1 and any(pa.types.is_nested(cells.type) for cells in table.columns[:3]):
        raise InvalidConfig(f"{path}: is JSON, but no table; write one object in each line")


def _read_json_in_python(path: Path, encoding: str) -> Any:
    """Read a JSON file that Arrow's reader has refused."""
    import pyarrow as pa  # noqa: PLC0415

    with open_bytes(path) as file:
        text = bytes(file.read()).decode(encoding).strip()
    is_one_list = text.startswith("[")
    documents = [text] if is_one_list else text.split("\n")
    rows = []
    for lines_before, document in enumerate(documents):
        try:
            value = json.loads(document) if document.strip() else []
        except (ValueError, RecursionError) as error:
            where = lines_before + getattr(error, "lineno", 1)
            raise InvalidConfig(f"{path}: line {where} is no valid JSON; write one object in each line") from error
        rows += value if isinstance(value, list) else [value]
    if not all(isinstance(row, dict) for row in rows):
        raise InvalidConfig(f"{path}: is JSON, but no table; write one object in each line")
    names = dict.fromkeys(name for row in rows for name in row)
    verify_width(path, len(names))
    return pa.table({name: column_part([row.get(name) for row in rows]) for name in names})


def _in_common_type(cells: Any) -> Any:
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
    if _is_common(kind.value_type if types.is_dictionary(kind) else kind):
        return cells
    is_list_or_record = types.is_nested(kind) and not types.is_union(kind) and not types.is_run_end_encoded(kind)
    if is_list_or_record:
        # Arrow's functions lack support for `list_view` and `string_view`. Python's values give the ordinary types.
        has_view_type = "view" in str(kind)
        return pa.chunked_array([pa.array(cells.to_pylist())]) if has_view_type else cells
    # Any other type becomes numbers if all of its values are, and else text.
    return joined([column_part(cells.to_pylist())])


def _is_common(kind: Any) -> bool:
    """Return whether an Arrow type is an ordinary one for numbers, truth values, text or times."""
    from pyarrow import types  # noqa: PLC0415

    tests = (types.is_integer, types.is_floating, types.is_boolean, types.is_string, types.is_large_string,
             types.is_date, types.is_time, types.is_timestamp, types.is_decimal128, types.is_decimal256)  # fmt: skip
    return any(test(kind) for test in tests)
