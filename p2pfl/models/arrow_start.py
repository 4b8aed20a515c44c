"""Keeps Arrow from loading pandas, which would take a quarter of the time for scoring a row with a study's model.

At its first conversion of a Python value, Arrow imports pandas if that is installed, to rule out that the value is a
Series. It has no setting against this, but it tries only once. Its functions that need pandas still import it later.
"""

import sys
from importlib.abc import MetaPathFinder

import pyarrow as pa


class _NoPandas(MetaPathFinder):
    """Makes the import of pandas fail, and leaves all others to the next finder."""

    def find_spec(self, fullname: str, *_: object, **__: object) -> None:
        if fullname == "pandas":
            raise ModuleNotFoundError("pandas is hidden from Arrow", name=fullname)


def start_arrow_without_pandas() -> None:
    """Make Arrow's first conversion while pandas is hidden. This has no effect if pandas is loaded already."""
    finder = _NoPandas()
    sys.meta_path.insert(0, finder)
    try:
        pa.array([0])
    finally:
        sys.meta_path.remove(finder)
