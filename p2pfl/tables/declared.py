"""The part of a dialect that needs no guess: the member's options, over fixed defaults or over a stored dialect."""

import re
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import FileDialect, TextAnswers
from p2pfl.tables.files.encoding import MARKS, named_encoding, undecodable, verified_name
from p2pfl.tables.files.formats import opened
from p2pfl.tables.files.lines import is_garbled, lines_of
from p2pfl.tables.files.text_layout import DELIMITERS
from p2pfl.tables.kept_reading import header_names, read_kept
from p2pfl.tables.read_options import ReadOptions


def declared_dialect(path: Path, options: ReadOptions) -> FileDialect:
    """Return the dialect that follows from the options, the header and fixed defaults. No row is looked at.

    The defaults are UTF-8 or the byte-order mark's encoding, names in line 1, that line's most frequent delimiter,
    and a decimal point. With semicolons the decimal mark stays open, since spreadsheets use them where the comma is
    the mark.

    Raises:
        InvalidConfig: the file cannot be opened, or is neither text nor Parquet.
    """
    if options.skip and not options.guess:
        raise InvalidConfig(f"{path}: cannot skip rows by their number without a guess; remove them, and reading.skip")
    with opened(path) as source:
        if source.format == "text":
            dialect = _text_dialect(source.file, options)
        elif source.format == "Parquet":
            dialect = FileDialect(format=source.format, names=(), decimal=".")
        else:
            step = "confirm its format with p2pfl data reading FOLDER" if options.guess else "remove reading.guess"
            problem = f"{path}: only CSV and Parquet can be read without a guess"
            raise InvalidConfig(problem, advice=f"export the table as one, or {step}")
    return dialect.model_copy(update={"names": header_names(path, dialect)})


def _text_dialect(file: Path, options: ReadOptions) -> FileDialect:
    encoding = named_encoding(file, options.encoding)
    above = (options.header or 1) - 1
    with closing(lines_of(file, encoding)) as lines:  # type: ignore[type-var]
        header = next(islice(lines, above, None), None) or ""
    if is_garbled(header):
        raise undecodable(file, encoding)
    outside_quotes = re.sub(r'"[^"]*"', "", header)
    text = TextAnswers(
        delimiter=options.delimiter or max(DELIMITERS, key=outside_quotes.count),
        header=above + 1,
        above=above,
        quotes=options.quotes is not False,
        line_breaks=declares_line_breaks(options),
    )
    return FileDialect(
        format="text", names=(), encoding=encoding, text=text, decimal=None if text.delimiter == ";" else "."
    )


def declares_line_breaks(options: ReadOptions) -> bool:
    """Return whether the member says that quoted cells may hold lines."""
    return bool(options.quotes if options.line_breaks is None else options.line_breaks)


def overlaid(path: Path, dialect: FileDialect, options: ReadOptions) -> FileDialect:
    """Return a dialect with the encoding and layout that the options declare.

    Raises:
        InvalidConfig: the file cannot be read in that way.
    """
    changes: dict[str, Any] = {}
    has_mark = dialect.encoding in {encoding for _, encoding in MARKS}
    if options.encoding and dialect.encoding and not has_mark:
        changes["encoding"] = verified_name(options.encoding)
    if dialect.text is not None:
        text = options.model_dump(include={"delimiter", "quotes", "line_breaks"}, exclude_none=True)
        if declares_line_breaks(options):
            text["line_breaks"] = True
        if options.header and options.header != dialect.text.header:
            text |= {"header": options.header, "above": options.header - 1}
        changes["text"] = dialect.text.model_copy(update=text)
    if dialect.sheet is not None:
        sheet = {"name": options.sheet or dialect.sheet.name, "header": options.header or dialect.sheet.header}
        changes["sheet"] = dialect.sheet.model_copy(update=sheet)
    changed = dialect.model_copy(update=changes)
    if changed == dialect or not path.exists():
        return changed
    names = header_names(path, changed) if changed.sheet is None else read_kept(path, changed, (), options).names
    # The other answers were guessed under the old layout. An empty stamp has them compared with the file again.
    return changed.model_copy(update={"names": names, "stamp": ""})
