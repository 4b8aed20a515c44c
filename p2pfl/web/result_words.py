"""Translates the words that p2pfl writes into the tables and plots of a result. Columns and their values stay."""

from collections.abc import Collection

from p2pfl.studies.answer import Table
from p2pfl.studies.descriptive.table_one import ALL
from p2pfl.web.language import reword

_NAMING_FIGURES = ("measure", "figure")
"""The headings of the columns whose cells name a figure."""
_LIKE_TABLE_ONE = ("table1", "before", "after")
_BELOW_A_COLUMN = ("missing", "median [quartiles]")
"""The indented rows of Table 1 that are no value of a category."""


def label(language: str, verbatim: Collection[str], text: str) -> str:
    """Translate a label, even if the job's terms have the same text, as they have "round" among their keys."""
    return reword(language, text, {*verbatim} - {text})


def cell_text(language: str, verbatim: Collection[str], table: Table, column: int, text: str) -> str:
    """Return a cell of text, given the number of its column."""
    heading = table.columns[column]
    if not heading and table.name in _LIKE_TABLE_ONE:
        words = text.removeprefix("  ")
        if words == text or words in _BELOW_A_COLUMN:
            return text.replace(words, label(language, verbatim, words))
    elif heading in _NAMING_FIGURES or (heading == "group" and text == ALL):
        return label(language, verbatim, text)
    return text
