"""Finds the modules that a source names in its import statements, whether or not they have run."""

import ast
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Import(NamedTuple):
    """A `module` as it is written after `level` dots, and whether its statement stands under `try` or `if`."""

    module: str
    level: int
    is_optional: bool

    @property
    def package(self) -> str:
        """Its top-level module; empty if the import is relative."""
        return "" if self.level else self.module.partition(".")[0]


def imports_in(code: bytes) -> Iterator[Import]:
    """Yield what each statement may import. In `from a import b`, that is `a.b`, which need not be a module."""
    waiting: list[tuple[ast.AST, bool]] = []
    with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):  # Python could not run it either.
        waiting.append((ast.parse(code), False))
    while waiting:
        node, is_optional = waiting.pop()
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, 0, is_optional) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            start = f"{node.module}." if node.module else ""
            yield from (Import(start + alias.name, node.level, is_optional) for alias in node.names)
        elif not isinstance(node, ast.expr):
            is_optional |= isinstance(node, ast.Try | ast.If)
            waiting += [(child, is_optional) for child in ast.iter_child_nodes(node)]


def files_of(statement: Import, importer: Path, search_path: Sequence[Path]) -> Iterator[tuple[str, Path]]:
    """Yield the name and the file of the module, and of each package above it. A relative import gives no names."""
    folders = list(importer.parents[statement.level - 1 : statement.level] if statement.level else search_path)
    parts = statement.module.split(".")
    for count, part in enumerate(parts, start=1):
        candidates = (file for folder in folders for file in (folder / part / "__init__.py", folder / f"{part}.py"))
        if (file := next(filter(Path.is_file, candidates), None)) is None:
            folders = [folder / part for folder in folders]  # a package without `__init__.py`, if anything
        else:
            yield "" if statement.level else ".".join(parts[:count]), file
            folders = [file.parent] if file.name == "__init__.py" else []
