"""Reads files that hold only numbers, for `p2pfl predict`. Nothing is unpickled, so a data file never runs code.

This is the released default of `Task.read_inputs`, for tasks without a table's terms. Columns count by position and
need no header, which `p2pfl.tables` does not offer. It guesses no dialect, and refuses all but plain CSV.
"""

from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig


def read_numbers(path: Path) -> NDArray[np.float32]:
    """Read a CSV or Parquet file as float32 [rows, columns], or a .npy array as float32 in its own shape.

    The first line of a CSV file is a header unless all its cells are numbers or missing.

    Raises:
        InvalidConfig: the file cannot be read, has another format, or holds something other than finite numbers.
    """
    path = Path(path)
    suffix = path.suffix.lower()
    if suffix not in {".csv", ".parquet", ".npy"}:
        raise InvalidConfig(f"{path}: not a .csv, .parquet or .npy file; convert it, or override Task.read_inputs")
    try:
        if suffix == ".npy":
            return _finite(path, np.load(path, allow_pickle=False))
        return _finite(path, _columns(path, _read_frame(path, suffix)))
    except FileNotFoundError as error:
        raise InvalidConfig(f"there is no file {path}; correct the path") from error
    except (OSError, ValueError) as error:  # numpy, pandas and pyarrow raise these for files of another format
        reason = " ".join(str(error).split())
        raise InvalidConfig(f"{path}: cannot be read as {suffix[1:]}: {reason}; check the file") from error


def _read_frame(path: Path, suffix: str) -> Any:
    import pandas as pd  # noqa: PLC0415 - takes most of a second to load, and few commands read tables

    if suffix == ".parquet":
        return pd.read_parquet(path)
    with path.open(encoding="utf-8-sig") as file:
        first, second, *_ = *islice(filter(str.strip, file), 2), "", ""
    top = pd.read_csv(path, header=None, nrows=1, encoding="utf-8-sig")
    are_rows_quoted = second.startswith('"')
    has_header = not all(map(_is_number, top.dtypes))
    if not has_header and first.startswith('"'):
        if are_rows_quoted:
            raise InvalidConfig(f"{path}: the first line may be the header or a row; begin with names such as x1,x2")
        has_header = True
    frame = pd.read_csv(path, header=0 if has_header else None, encoding="utf-8-sig")
    # Pandas takes spare cells for row names, and so reads 1,5 as 5. Real ones are quoted, as R writes them.
    if second.count(",") >= top.shape[1] + are_rows_quoted:
        raise InvalidConfig(
            f"{path}: row 1 has more cells than the header; separate cells by commas, and write numbers like 1234.5"
        )
    return frame


def _is_number(dtype: Any) -> bool:
    return getattr(dtype, "kind", "O") in "biuf"


def _columns(path: Path, frame: Any) -> NDArray[Any]:
    for name, kind in frame.dtypes.items():
        if not _is_number(kind):
            raise InvalidConfig(f"{path}: column {name!r} holds {kind}, not numbers; drop it or encode it as numbers")
        missing = np.flatnonzero(frame[name].isna().to_numpy())
        if len(missing):
            raise InvalidConfig(f"{path}: column {name!r}, row {missing[0] + 1} is empty; fill it or drop the row")
    values: NDArray[Any] = frame.to_numpy(dtype=np.float64)
    return values


def _finite(path: Path, values: NDArray[Any]) -> NDArray[np.float32]:
    if values.dtype.kind not in "biuf" or values.ndim < 1:
        raise InvalidConfig(f"{path}: holds {values.dtype} of shape {list(values.shape)}, not an array of numbers")
    with np.errstate(over="ignore"):
        result = np.array(values, dtype=np.float32)
    if not np.isfinite(result).all():
        raise InvalidConfig(f"{path}: holds values that are not finite in float32; fill, drop or rescale them")
    return result
