"""Computes derived columns: those that a member defines by an expression, in its settings `reading.derive`.

An example is `ifelse(weight / height^2 > 30, "obese", "not obese")`. The syntax, the results and the treatment of
missing values are those of the language R. `expressions.py` parses an expression into a tree of `Call`, `Constant` and
`Reference` (the name of a column), and this file evaluates the tree on all rows at once.

A value is either `Numbers` (`derived_numbers.py`) or `Texts` (`derived_texts.py`). True and false are the numbers 1 and
0. A missing number is nan, and a missing text has a negative code. A column of the file is read as text where it is
compared with or chosen beside a text, and else as numbers (`derived_sources.py`).
"""

import math
from collections.abc import Collection, Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.derived_numbers import ARITHMETIC, COMPARE, Numbers, chosen, truth
from p2pfl.tables.derived_sources import File, SingleCells, WholeColumns, source_texts
from p2pfl.tables.derived_texts import (
    NO_CODE,
    Texts,
    as_texts,
    constants_in,
    cut,
    folded_texts,
    for_each_row,
    text_of,
    verify_no_marks,
    with_common_codes,
)
from p2pfl.tables.expressions import COMPARISONS, Call, Constant, Expression, Reference, declarations_for
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note

_CHOICES = ("ifelse", "coalesce")
"""The functions that return one of their arguments, and so give text if one of these does."""


def derived_cells(file: File, names: Collection[str]) -> tuple[dict[str, Any], list[Note]]:
    """Return the derived columns among `names` as Arrow arrays, and notes on how their sources were read.

    Raises:
        InvalidConfig: the file lacks a source, or its cells do not fit the expression.
    """
    notes: list[Note] = []
    cells = _Evaluation(file, WholeColumns(file, notes), notes).cells(names)
    return cells, list(dict.fromkeys(notes))


def derived_by_row(table: Any, names: Collection[str]) -> dict[str, Any]:
    """Return the derived columns among `names` as Arrow arrays, such that no row's value depends on another row.

    Studies with differential privacy need this; `table` is their `StrictTable` (`strict.py`).

    Raises:
        InvalidConfig: an expression does not fit the header. The content of a cell never causes an error.
    """
    return _Evaluation(table, SingleCells(table), notes=[]).cells(names)


class _Evaluation:
    """Evaluates expressions on all rows of a file.

    An expression gives numbers or texts; `_is_text` says which. `_numbers` and `_texts` evaluate it, and call each
    other for its arguments. Only a column of the file can be read as either, so there the place of its use decides.

    Args:
        file: the table.
        sources: reads its columns as numbers.
        notes: gets a note for each text in an expression that may be misspelled.
    """

    def __init__(self, file: File, sources: WholeColumns | SingleCells, notes: list[Note]) -> None:
        self._file = file
        self._sources = sources
        self._notes = notes
        self._derived: dict[str, Numbers | Texts] = {}
        """The columns computed so far, by name. Later expressions may refer to them."""

    def cells(self, names: Collection[str]) -> dict[str, Any]:
        """Return the derived columns among `names` as Arrow arrays."""
        for name, expression in declarations_for(names, self._file.options.derive).items():
            try:
                with np.errstate(all="ignore"):  # As in R, 1 / 0 is infinite, and log(-1) is missing.
                    self._derived[name] = self._column(name, expression)
            except InvalidConfig as error:
                raise InvalidConfig(f"the derived column {name!r} {error}") from error
        return {name: _arrow(column) for name, column in self._derived.items() if name in names}

    def _column(self, name: str, expression: Expression) -> Numbers | Texts:
        if name in self._file.names:
            raise InvalidConfig("has the name of a column of the table; give it a new name")
        if self._is_text(expression) or self._is_text_in_file(expression):
            return self._texts(expression)
        return self._sources.finite(self._numbers(expression))

    def _is_text(self, expression: Expression) -> bool:
        """Return whether an expression gives text. This follows from the expressions alone, without any cell."""
        if isinstance(expression, Constant):
            return isinstance(expression.value, str)
        if isinstance(expression, Reference):
            return isinstance(self._derived.get(expression.name), Texts)
        if expression.function in _CHOICES:
            return any(self._is_text(each) for each in _alternatives(expression))
        return expression.function in ("cut", "as.character")

    def _is_text_in_file(self, expression: Expression) -> bool:
        """Return whether an expression is just the name of a column of the file that holds text."""
        if not isinstance(expression, Reference) or expression.name in self._derived:
            return False
        return self._sources.holds_text(expression.name)

    def _numbers(self, expression: Expression) -> Numbers:
        """Evaluate an expression as numbers, nan where missing. One that gives text is refused."""
        if self._is_text(expression):
            raise InvalidConfig("has a text where it needs a number; compare texts with ==, != or %in%")
        if isinstance(expression, Constant):
            return np.full(len(self._file), math.nan if expression.value is None else expression.value)
        if isinstance(expression, Reference):
            name = expression.name
            return np.asarray(self._derived[name]) if name in self._derived else self._sources.numbers(name)
        function = expression.function
        arguments = expression.arguments
        if function in COMPARISONS:
            return self._compared(function, *arguments)
        if function == "%in%":
            return self._is_among(*arguments)
        if function == "is.na":
            return self._is_missing(*arguments).astype(float)
        if function == "ifelse":
            test, yes, no = map(self._numbers, arguments)
            return chosen(test, yes, no, math.nan)
        if function == "coalesce":
            return reduce(lambda first, then: np.where(np.isnan(first), then, first), map(self._numbers, arguments))
        if function == "c":
            raise InvalidConfig("can have c() only after %in%, and in cut()")
        return np.asarray(ARITHMETIC[function](*map(self._numbers, arguments)), float)

    def _texts(self, expression: Expression) -> Texts:
        """Evaluate an expression as texts. One that gives numbers is written out, as by R's `as.character`."""
        if isinstance(expression, Reference) and expression.name not in self._derived:
            return source_texts(self._file, expression.name)
        if not self._is_text(expression):
            return as_texts(self._numbers(expression))
        if isinstance(expression, Constant):
            return Texts((str(expression.value),), np.zeros(len(self._file), np.int64))
        if isinstance(expression, Reference):
            return Texts(*self._derived[expression.name])  # a derived column of text
        if expression.function == "as.character":
            return self._texts(*expression.arguments)
        if expression.function == "cut":
            column, *settings = expression.arguments
            return cut(self._numbers(column), *settings)
        return self._chosen_texts(expression)

    def _chosen_texts(self, choice: Call) -> Texts:
        """Evaluate `ifelse` or `coalesce` with texts. The alternatives get common codes, and a code is chosen."""
        alternatives = _alternatives(choice)
        verify_no_marks(each.value for each in alternatives if isinstance(each, Constant))
        values, codes = with_common_codes([self._texts(each) for each in alternatives])
        if choice.function == "ifelse":
            test, _, _ = choice.arguments
            yes, no = codes
            return Texts(values, chosen(self._numbers(test), yes, no, NO_CODE))
        return Texts(values, reduce(lambda first, then: np.where(first < 0, then, first), codes))

    def _is_missing(self, expression: Expression) -> NDArray[np.bool_]:
        if self._is_text(expression) or self._is_text_in_file(expression):
            return self._texts(expression).codes < 0
        return np.isnan(self._numbers(expression))

    def _compared(self, sign: str, left: Expression, right: Expression) -> Numbers:
        if not self._is_text(left) and not self._is_text(right):
            x = self._numbers(left)
            y = self._numbers(right)
            return truth(COMPARE[sign](x, y), np.isnan(x) | np.isnan(y))
        if sign not in ("==", "!="):
            raise InvalidConfig(f"cannot compare texts by {sign}; use ==, != or %in%")
        left_texts = self._texts(left)
        right_texts = self._texts(right)
        self._note_absent(left, left_texts, [right])
        _, (left_codes, right_codes) = with_common_codes([folded_texts(left_texts), folded_texts(right_texts)])
        return truth(COMPARE[sign](left_codes, right_codes), (left_codes < 0) | (right_codes < 0))

    def _is_among(self, left: Expression, right: Expression) -> Numbers:
        """Return `left %in% right`. As in R it is never missing: for a missing value, it is whether NA is listed."""
        items = constants_in(right, "constants after %in%, such as c('a', 'b')")
        has_na = None in items
        listed = [item for item in items if item is not None]
        if self._is_text(left) or any(isinstance(item, str) for item in listed):
            texts = self._texts(left)
            self._note_absent(left, texts, [Constant(item) for item in listed])
            wanted = {folded(text_of(item)) for item in listed}
            is_wanted = [folded(value) in wanted for value in texts.values]
            return for_each_row(texts.codes, is_wanted, if_missing=has_na, dtype=float)
        numbers = self._numbers(left)
        return np.where(np.isnan(numbers), has_na, np.isin(numbers, listed)).astype(float)

    def _note_absent(self, column: Expression, texts: Texts, others: Sequence[Expression]) -> None:
        """Add a note if a column is compared with a constant text that it never holds. That may be misspelled."""
        if not isinstance(column, Reference):
            return
        present = set(folded_texts(texts).values)
        for other in others:
            if isinstance(other, Constant) and isinstance(other.value, str) and folded(other.value) not in present:
                text = f"no row has the value {other.value!r}, which a derived column asks for"
                self._notes.append(Note("suspect", text, column.name))


def _alternatives(choice: Call) -> tuple[Expression, ...]:
    """Return the arguments of which `ifelse` or `coalesce` returns one: all but the test of `ifelse`."""
    return choice.arguments[1:] if choice.function == "ifelse" else choice.arguments


def _arrow(column: Numbers | Texts) -> Any:
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    if not isinstance(column, Texts):
        return pa.chunked_array([pa.array(column + 0.0, from_pandas=True)])  # Adding 0 turns -0 into 0.
    codes = pa.array(column.codes, mask=column.codes < 0)
    return pa.chunked_array([pa.array(column.values, pa.string()).take(codes)])
