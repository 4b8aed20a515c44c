"""Reads the result of a query over a member's own database: the query is in a `.sql` file.

SQLAlchemy knows all usual databases. The address, with the user's name and password, is in the environment, so that it
is in no file that p2pfl writes or shares.
"""

import os
from contextlib import closing
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.tables.files.encoding import encoding_of
from p2pfl.tables.files.header import name_of
from p2pfl.tables.values import column_part, joined

QUERY = ".sql"
VARIABLE = "P2PFL_DATABASE"
"""The variable with the database's address, as SQLAlchemy writes it."""
CHUNK_ROWS = 50_000
"""Rows that are held as Python objects at once."""
LONGEST_REASON = 200
_EXAMPLE = "postgresql+psycopg://USER:PASSWORD@HOST/DATABASE"


def read_query(
    path: Path, max_bytes: int, encoding: str | None, *, takes_any_text: bool = False
) -> tuple[tuple[str, ...], Any]:
    """Run the query in a file, in a transaction that is rolled back. SQLite refuses all that writes.

    Args:
        path: the file.
        max_bytes: the largest result.
        encoding: of the file, if the member named one.
        takes_any_text: whether bytes in SQLite's texts that are not UTF-8 are replaced. Otherwise they fail the query.

    Returns:
        The names of the columns; and an Arrow table of numbers and text, whose columns are named by their position.

    Raises:
        InvalidConfig: there is no database, or it refuses the query. The message has no password.
        OSError: the file cannot be read.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    try:
        import sqlalchemy  # noqa: PLC0415 - only needed here
    except ImportError as error:
        raise InvalidConfig(f"{path}: queries need SQLAlchemy; pip install 'p2pfl-mesh[sql]'") from error
    query = path.read_text(encoding_of(path, encoding)).strip().rstrip(";")
    if not query:
        raise InvalidConfig(f"{path}: is empty; write a SELECT")
    engine = _engine(path)
    try:
        with closing(engine.connect()) as connection:
            if engine.dialect.name == "sqlite":
                sqlite = connection.connection.driver_connection
                sqlite.set_authorizer(_only_reads)
                if takes_any_text:
                    sqlite.text_factory = lambda text: text.decode(errors="replace")
            # Without parameters, drivers leave percent signs in the query as they are.
            options = {"no_parameters": True, "stream_results": True}
            result = connection.exec_driver_sql(query, execution_options=options)
            if not result.returns_rows:
                raise InvalidConfig(f"{path}: the query returns no table; write a SELECT")
            names = tuple(name_of(str(name)) for name in result.keys())  # noqa: SIM118 - no dictionary
            chunks_by_column = _fetch(result, len(names), path, max_bytes)
    except sqlalchemy.exc.SQLAlchemyError as error:
        raise InvalidConfig(f"{path}: the database refuses the query: {_reason(error, engine)}") from error
    finally:
        engine.dispose()
    return names, pa.table({str(place): joined(chunks) for place, chunks in enumerate(chunks_by_column)})


def _fetch(result: Any, columns: int, path: Path, max_bytes: int) -> list[list[Any]]:
    """Fetch the rows of a result in chunks, and return each column as a list of Arrow arrays."""
    chunks_by_column: list[list[Any]] = [[] for _ in range(columns)]
    size = 0
    for rows in result.partitions(CHUNK_ROWS):
        cells_by_column = zip(*rows, strict=True)
        for chunks, cells in zip(chunks_by_column, cells_by_column, strict=True):
            chunk = column_part(cells)
            chunks.append(chunk)
            size += chunk.nbytes
        if size > max_bytes:
            raise InvalidConfig(f"{path}: the result is larger than {size_text(max_bytes)}; select fewer rows")
    return chunks_by_column


def _engine(path: Path) -> Any:
    import sqlalchemy  # noqa: PLC0415

    address = os.environ.get(VARIABLE, "")
    if not address:
        raise InvalidConfig(f"{path}: set the variable {VARIABLE} to the database, such as {_EXAMPLE}")
    try:
        engine = sqlalchemy.create_engine(address, poolclass=sqlalchemy.pool.NullPool)
    except ModuleNotFoundError as error:
        raise InvalidConfig(
            f"{path}: the driver {error.name} of the database is not installed; pip install it"
        ) from error
    except (sqlalchemy.exc.ArgumentError, ValueError) as error:  # its message may quote the address
        raise InvalidConfig(f"{path}: {VARIABLE} is no address of a database; write it like {_EXAMPLE}") from error
    file = engine.url.database if engine.dialect.name == "sqlite" else None
    if file and file != ":memory:" and not file.startswith("file:") and not Path(file).exists():  # SQLite would make it
        raise InvalidConfig(f"{path}: there is no database {file}; correct {VARIABLE}")
    return engine


def _only_reads(action: int, table: str | None, *_: object) -> int:
    """Tell SQLite to deny every action that is no read.

    The rollback is not enough: Python's sqlite3 runs DROP, PRAGMA and `WITH ... DELETE` outside of any transaction.
    """
    import sqlite3  # noqa: PLC0415

    reads = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
    # A function such as json_each declares its virtual table on first use, which SQLite reports as this update.
    is_declaration = (action, table) == (sqlite3.SQLITE_UPDATE, "sqlite_master")
    return sqlite3.SQLITE_OK if action in reads or is_declaration else sqlite3.SQLITE_DENY


def _reason(error: Any, engine: Any) -> str:
    """Return what the driver says, on one line and without the password."""
    text = " ".join(str(getattr(error, "orig", None) or type(error).__name__).split())[:LONGEST_REASON]
    text = "it may only read; write a SELECT" if text in {"not authorized", "authorization denied"} else text
    return text.replace(engine.url.password, "***") if engine.url.password else text
