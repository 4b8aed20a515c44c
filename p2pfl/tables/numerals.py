"""Numbers as people and spreadsheets write them: 1.234,56 or 1,234.56, with currency, percent signs or dates.

The decimal mark of a column follows from the cells that allow only one. All other cells of the column are read alike.
In rows to score, they do so only where neither the member nor the charter decides, and a note says so.
"""

import datetime
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.read_options import ColumnOptions
from p2pfl.tables.serial_dates import DATES_NOTE

_SIGN, _EXPONENT = "[+-]?", r"(?:[eE][+-]?\d+)?"


def _only(mark: str, other: str) -> str:
    """Return a pattern of the numbers in which `mark` can only be the decimal mark, and `other` groups thousands."""
    forms = (
        rf"\d{{1,3}}(?:{other}\d{{3}})+{mark}\d*",  # 1,234.5
        rf"\d{{1,3}}(?:{other}\d{{3}}){{2,}}",  # 1,234,567
        rf"\d{{1,2}}(?:{other}\d\d)+{other}\d{{3}}(?:{mark}\d*)?",  # 12,34,567, as in India
        rf"\d*{mark}(?:\d{{0,2}}|\d{{4,}})",  # 1.5
        rf"(?:0\d*|\d{{4,}}|){mark}\d+",  # 0.123
        rf"\d+{mark}\d+[eE][+-]?\d+",
    )
    return f"^{_SIGN}(?:{'|'.join(forms)}){_EXPONENT}$"


MARKS = {".": _only(r"\.", ","), ",": _only(",", r"\.")}
OPEN = rf"^{_SIGN}[1-9]\d{{0,2}}[.,]\d{{3}}$"
"""1.234, which may be 1234."""
_PLAIN_COMMAS = rf"^{_SIGN}(?:[1-9]\d{{0,2}}(?:\.\d{{3}})+|\d+)(?:,\d*)?$"
WHOLE = rf"^{_SIGN}\d+{_EXPONENT}$"
_CURRENCIES = {
    "€": "€|EUR|Euro", "$": r"\$|US\$|USD", "£": "£|GBP", "CHF": r"CHF|Fr\.", "¥": "¥|￥|元|円|CNY|RMB|JPY",
    "₹": r"₹|INR|Rs\.", "R$": r"R\$|BRL", "HK$": r"HK\$|HKD", "zł": "zł|PLN", "Kč": "Kč|CZK", "₩": "₩|KRW",
    "₽": "₽|RUB", "₺": "₺|TRY", "kr": r"kr\.?", **{code: code for code in ("AUD", "CAD", "DKK", "NOK", "SEK", "SGD")},
}  # fmt: skip
_CURRENCY = "|".join(_CURRENCIES.values())
_BEFORE, _AFTER = rf"^([+-]?)\s*(?:{_CURRENCY})\s*([+-]?\d)", rf"(\d[.,]?)\s*(?:{_CURRENCY})$"
"""A currency beside a number; the codes alone are categories."""
_GROUPED = rf"^{_SIGN}\d{{1,3}}(?:[ ']\d{{3}})+(?:[.,]\d*)?$"
_LOOKALIKES = {ord(each) + 0xFEE0: each for each in "0123456789.,%-"}
"""The wide forms of Chinese keyboards."""
_LOOKALIKES |= {0x2212: "-", 0x2019: "'", 0xA0: " ", 0x2009: " ", 0x202F: " "}
"""What typesetting puts in place of minus signs, apostrophes and spaces."""
_TIME = r"(?:[T :]\d{1,2}:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?[AaPp][Mm])?(?: ?(?:Z|UTC|GMT|[+-]\d\d(?::?\d\d)?))?)?"
_MONTH_ALONE = re.compile(r"((?:19|20)\d\d)(?:[-/](\d\d)|年(\d{1,2})月)")
_DATE = re.compile(
    r"(?:(?P<year>\d{4})(?P<s>[-/.年])(?P<month>\d{1,2})(?:(?P=s)|月)(?P<day>\d{1,2})日?"
    r"|(?P<first>\d{1,2})(?P<t>[-/.])(?P<second>\d{1,2})(?P=t)(?P<last>\d{4}))" + _TIME
)
YES = frozenset({
    "yes", "y", "true", "t", "ja", "j", "wahr", "oui", "vrai", "si", "sí", "sì", "sim", "verdadero", "是", "真", "да",
    "tak",
})  # fmt: skip
NO = frozenset({
    "no", "n", "false", "f", "nein", "falsch", "non", "faux", "não", "nao", "falso", "否", "假", "нет", "nie",
})  # fmt: skip
"""In lower case."""
ANSWERS = YES | NO | {"0", "1"}
_NAMED_MONTH = re.compile(r"(?:(\d{1,2})[ .-]*)?([^\W\d_]{3,9})[ .-]*(?:(\d{1,2})(?:, ?| ))?(\d{4})" + _TIME)
_MONTH_NAMES = (
    "january jänner", "february", "march märz mrz", "april", "may mai", "june juni", "july juli", "august", "september",
    "october oktober", "november", "december dezember",
)  # fmt: skip
_MONTHS = {
    name[:length]: month
    for month, names in enumerate(_MONTH_NAMES, 1)
    for name in names.split()
    for length in range(3, len(name) + 1)
}
"""English and German months, and their first letters."""
COMMAS_NOTE = "decimal commas: 3,5 is read as 3.5"
FRACTION_NOTE, PERCENT_NOTE = "12% is read as 0.12", "12% is read as 12, as the charter counts in percent"
_BY_RANGE = "the charter's range decides what a number like 1.234 is"
_BY_OTHERS = "other cells decide that {}, so a row alone may get no prediction; --read {} settles it"
PERCENT_POINTS = 10.0
"""A charter's range that ends above this counts percent, and not fractions, which would be above 1000 %. A guess."""
PROBE = 100
"""Cells that are looked at first for the decimal mark, which ends the search in most columns."""
_PATTERNS = [(mark, re.compile(pattern)) for mark, pattern in MARKS.items()]


@dataclass(frozen=True)
class Numerals:
    """Texts read as numbers.

    Attributes:
        values: float64 [texts]; nan if a text is no number.
        notes: how they were read, where that is not plain, in a few words each.
        doubtful: the texts that may be two numbers, such as 1.234, bool [texts], if nothing decides; else None.
        doubt: what is doubtful and how to decide it, for a message; `{}` stands for the row, NAME for the column.
    """

    values: NDArray[np.float64]
    notes: tuple[str, ...] = ()
    doubtful: NDArray[np.bool_] | None = None
    doubt: str = ""


@dataclass(frozen=True)
class FileHints:
    """What is known of a file's numbers, beside the cells of one column.

    Attributes:
        answer: the decimal mark that the member gives for the whole file.
        usual: the one in other columns.
        every_row: whether the rows are read for scoring, so that none may depend on another unnoticed.
    """

    answer: str | None = None
    usual: str | None = None
    every_row: bool = False


def is_number(text: str) -> bool:
    """Return whether a cell holds a number in any notation."""
    text = re.sub(_AFTER, r"\1", re.sub(_BEFORE, r"\1\2", text.strip())).removesuffix("%").strip()
    return any(re.match(pattern, text) for pattern in (WHOLE, OPEN, *MARKS.values()))


def is_date(text: str) -> bool:
    """Return whether a cell holds a date in any notation."""
    return _DATE.fullmatch(_with_number_of_month(text.strip())) is not None


def decimal_mark(cells: Iterable[str]) -> str | None:
    """Return the decimal mark that some cells prove, or None if no cell does or they disagree."""
    found = {mark for cell in cells for mark, pattern in _PATTERNS if pattern.match(cell.strip())}
    return found.pop() if len(found) == 1 else None


def has_proof(cells: Any, mark: str) -> bool:
    """Return whether one of the first cells of a column proves its decimal mark."""
    pattern = dict(_PATTERNS)[mark]
    return any(cell is not None and pattern.match(cell) for cell in cells.slice(0, PROBE).to_pylist())


def read_decimal_commas(cells: Any) -> NDArray[np.float64] | None:
    """Read a column that has nothing but decimal commas, float64 [rows], or return None.

    `read_numerals` gives the same, and takes several times as long.
    """
    import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

    if not has_proof(cells, ",") or not pc.all(pc.match_substring_regex(cells, _PLAIN_COMMAS)).as_py():
        return None
    return _in_notation(cells, ",")


def read_numerals(texts: Any, file: FileHints, span: tuple[float, float] | None, options: ColumnOptions) -> Numerals:
    """Read distinct texts of a column as numbers.

    Args:
        texts: an Arrow array of strings without nulls or surrounding spaces.
        file: what else is known of the file.
        span: the charter's range of the column, if there is one.
        options: the member's answers for the column, and the charter's notation.
    """
    import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

    if pc.any(pc.invert(pc.string_is_ascii(texts))).as_py():
        texts = _translated(texts)
    notes: list[str] = []
    written = texts
    texts, currencies, has_currency = _without_currency(_without_accounting(texts, notes), notes)
    percent = _flags(pc.ends_with(texts, "%"))
    texts = pc.utf8_rtrim(texts, " %")
    grouped = pc.match_substring_regex(texts, _GROUPED)
    texts = pc.if_else(grouped, pc.replace_substring_regex(texts, "[ ']", ""), texts)
    values, doubtful = _values(texts, options.decimal, file, span, notes)
    notation, is_text = options.notation, np.isnan(values).mean() > 0.5
    if is_text and span is None:  # names that contain a few numbers
        doubtful, percent = None, np.zeros(len(texts), np.bool_)
    if notation in {"plain", "date"}:
        values[percent] = np.nan
    elif (percent & ~np.isnan(values)).any():
        notation = notation or ("fraction" if span is None or span[1] <= PERCENT_POINTS else "percent")
        values = np.where(percent & (notation == "fraction"), values / 100, values)
        notes.append(FRACTION_NOTE if notation == "fraction" else PERCENT_NOTE)
        if doubtful is None and (unsigned := ~percent & ~np.isnan(values) & (values != 0)).any():
            what = "{} has a number without a percent sign, and others have one; write all alike"
            return Numerals(values, tuple(notes), unsigned, what)
    if len(currencies) > 1:
        what = f"amounts are in {' and '.join(currencies)}; convert them to one currency"
        return Numerals(values, (), has_currency if doubtful is None else has_currency | doubtful, what)
    if doubtful is not None:
        how = 'set reading.decimal = "." or "," under [data] in peer.toml'
        if file.every_row:
            how = 'name its decimal mark, "." or ",", with predict --read columns.NAME.decimal=MARK or in peer.toml'
        what = f"{{}} has a number like 1.234, which may be 1234 or 1.234; {how}"
        return Numerals(values, tuple(notes) if file.every_row else (), doubtful, what)
    if span is not None and span[0] <= 0 and span[1] >= 1 and (np.isnan(values) | np.isin(values, (0, 1))).all():
        answers = _answers(texts.to_pylist())
        if not np.isnan(answers).all():
            return Numerals(np.fmax(values, answers), ("yes is read as 1, and no as 0",))
    if notation == "date" or (notation is None and is_text):
        dates = _dates(written.to_pylist(), options.dates, every_row=file.every_row)
        is_date = ~np.isnan(dates.values)
        if dates.doubtful is not None or is_date.sum() > (0 if notation else (~np.isnan(values)).sum()):
            return replace(dates, values=np.where(is_date, dates.values, values))
    return Numerals(values, tuple(notes))


def _answers(texts: list[str]) -> NDArray[np.float64]:
    """Return 1 for yes, 0 for no, and nan for other texts. Among others, a letter is no answer: F may be female."""
    words = [text.lower() for text in texts]
    shortest = 1 if YES.union(NO, "01").issuperset(words) else 2
    known = {word: float(word in YES) for word in YES | NO if len(word.encode()) >= shortest}
    return np.array([known.get(word, math.nan) for word in words], np.float64)


def _translated(texts: Any) -> Any:
    import pyarrow as pa  # noqa: PLC0415

    return pa.array([text.translate(_LOOKALIKES).strip() for text in texts.to_pylist()], texts.type)


def _without_accounting(texts: Any, notes: list[str]) -> Any:
    """Return amounts with a minus sign in front, where accountants and SAP write (5) or 5-. But 5,- is 5."""
    import pyarrow.compute as pc  # noqa: PLC0415

    if not pc.any(pc.match_substring_regex(texts, "[-(]")).as_py():
        return texts
    zero = rf"^({_CURRENCY})\s*-$|^-\s*({_CURRENCY})$"
    if pc.any(pc.match_substring_regex(texts, zero)).as_py():
        notes.append("a dash with a currency sign is read as 0")
        texts = pc.replace_substring_regex(texts, zero, r"0\1\2")
    texts = pc.replace_substring_regex(texts, rf"(\d[.,])--?(\s*(?:{_CURRENCY}))?$", r"\1\2")
    return pc.replace_substring_regex(texts, rf"^({_CURRENCY})?\s*\((.*\d.*)\)$|^(\d.*)-$", r"-\1\2\3")


def _without_currency(texts: Any, notes: list[str]) -> tuple[Any, list[str], NDArray[np.bool_]]:
    """Return the texts without signs of a currency, the currencies, and which texts had one."""
    import pyarrow.compute as pc  # noqa: PLC0415

    bare = pc.replace_substring_regex(pc.replace_substring_regex(texts, _BEFORE, r"\1\2"), _AFTER, r"\1")
    changed = pc.not_equal(bare, texts)
    if not pc.any(changed).as_py():
        return texts, [], _flags(changed)
    signed = texts.filter(changed)
    used = pc.unique(pc.struct_field(pc.extract_regex(signed, f"(?P<sign>{_CURRENCY})"), [0])).to_pylist()
    found = [name for name, signs in _CURRENCIES.items() if any(re.fullmatch(signs, sign) for sign in used)]
    notes.append(f"the currency sign {found[0]} is left out")
    return bare, found, _flags(changed)


def _values(
    texts: Any, answer: str | None, file: FileHints, span: tuple[float, float] | None, notes: list[str]
) -> tuple[NDArray[np.float64], NDArray[np.bool_] | None]:
    """Return the texts' numbers, and those that may be two numbers if nothing decides. `answer` is the column's."""
    import pyarrow.compute as pc  # noqa: PLC0415

    values = np.full(len(texts), np.nan)
    whole = _flags(pc.match_substring_regex(texts, WHOLE))
    values[whole] = _cast(texts.filter(whole))
    has_digit = _flags(pc.match_substring_regex(texts, r"\d"))
    proven = {mark: _flags(pc.match_substring_regex(texts, pattern)) & has_digit for mark, pattern in MARKS.items()}
    for mark, chosen in proven.items():
        values[chosen] = _in_notation(texts.filter(chosen), mark)
    if proven[","].any():
        notes.append(COMMAS_NOTE)
    undecided = _flags(pc.match_substring_regex(texts, OPEN))
    doubtful = np.zeros(len(texts), np.bool_)
    if undecided.any():
        cells = texts.filter(undecided)
        marks = [mark for mark, cells_with_it in proven.items() if cells_with_it.any()]
        shown = (marks[0] if len(marks) == 1 else None) or file.answer or file.usual
        read = {mark: _in_notation(cells, mark) for mark in MARKS}
        low, high = span or (-math.inf, math.inf)
        fits = {mark: (low <= each) & (each <= high) for mark, each in read.items()}
        if file.every_row and not answer:
            decided = _marks_to_score(
                np.full(len(cells), file.answer) if file.answer else _only_fit(fits), shown, notes
            )
        else:
            decided = np.full(len(cells), answer or shown or _only_fit({m: each.all() for m, each in fits.items()}))
        values[undecided] = np.where(decided == ",", read[","], read["."])
        doubtful[undecided] = decided == ""
        has_point = _flags(pc.match_substring(cells, "."))
        if (has_point & (decided == ",")).any():
            notes.append("1.234 is read as 1234")
        if (~has_point & (decided == ",")).any() and COMMAS_NOTE not in notes:
            notes.append(COMMAS_NOTE)
        if (~has_point & (decided == ".")).any():
            notes.append("1,234 is read as 1234")
    rest = np.flatnonzero(np.isnan(values))
    if len(rest):
        values[rest] = [_plain(text) for text in texts.take(rest).to_pylist()]
    return values, doubtful if doubtful.any() else None


def _only_fit(fits: Mapping[str, Any]) -> NDArray[np.str_]:
    """Return the decimal mark with which a number is in the charter's range; "" where it is with both, or neither."""
    return np.where(fits["."] == fits[","], "", np.where(fits["."], ".", ","))


def _marks_to_score(known: NDArray[np.str_], shown: str | None, notes: list[str]) -> NDArray[np.str_]:
    """Return the decimal mark of each cell like 1.234, or "" to refuse it.

    `known` is what the member or the range says of each. The mark `shown` by other cells never overrules that.
    """
    if shown is None:
        notes += [_BY_RANGE] * bool((known != "").any())
        return known
    if (known == "").any():
        notes.append(_BY_OTHERS.format(f'"{shown}" is the decimal mark in 1.234 and 1,234', f"decimal={shown}"))
    return np.where((known == "") | (known == shown), shown, "")


def _in_notation(texts: Any, mark: str) -> NDArray[np.float64]:
    import pyarrow.compute as pc  # noqa: PLC0415

    bare = pc.replace_substring(texts, "," if mark == "." else ".", "")
    return _cast(bare if mark == "." else pc.replace_substring(bare, ",", "."))


def _cast(texts: Any) -> NDArray[np.float64]:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.compute as pc  # noqa: PLC0415

    return np.asarray(pc.cast(texts, pa.float64()).to_numpy(zero_copy_only=False), np.float64)


def _flags(cells: Any) -> NDArray[np.bool_]:
    return np.asarray(cells.to_numpy(zero_copy_only=False), np.bool_)


def _plain(text: str) -> float:
    """Return the number in a text, or nan. Unlike Python's `float`, this refuses 1_000 and digits of other scripts."""
    if "_" in text or not text.isascii():
        return math.nan
    try:
        return float(text)
    except ValueError:
        return math.nan


def _dates(texts: list[str], order: str | None, *, every_row: bool) -> Numerals:
    """Read dates as years with a fraction, so that a year alone means the same."""
    found = [_DATE.fullmatch(_with_number_of_month(text)) for text in texts]
    unclear = {
        place: (int(each["first"]), int(each["second"]))
        for place, each in enumerate(found)
        if each is not None and each["first"] and each["t"] != "."
    }
    day_first = any(first > 12 for first, _ in unclear.values())
    month_first = any(second > 12 for _, second in unclear.values())
    doubtful, notes, shown = None, [DATES_NOTE], "month-first" if month_first else "day-first"
    if every_row and day_first != month_first and shown != order and any(max(each) <= 12 for each in unclear.values()):
        notes.append(_BY_OTHERS.format(f"01/02/2024 is {shown}", f"dates={shown}"))
    if order is not None and day_first == month_first:
        month_first = order == "month-first"
    elif unclear and day_first == month_first:
        doubtful = np.zeros(len(texts), np.bool_)
        doubtful[list(unclear)] = True
    values = [math.nan if each is None else _year(each, month_first and each["t"] != ".") for each in found]
    what = '{} has a date like 01/02/2024; set reading.dates = "day-first" or "month-first" under [data] in peer.toml'
    return Numerals(np.array(values, np.float64), tuple(notes), doubtful, "" if doubtful is None else what)


def _with_number_of_month(text: str) -> str:
    """Return 14.3.2021 for 14 Mar 2021 or March 14, 2021, and a month's first day for it; other texts as they are."""
    if alone := _MONTH_ALONE.fullmatch(text):
        return f"1.{alone[2] or alone[3]}.{alone[1]}"
    named = _NAMED_MONTH.fullmatch(text)
    if named is None or (named[1] and named[3]):
        return text
    day, name = named[1] or named[3], named[2].lower()
    month = _MONTHS.get(name[:3] if day else name)  # "Market 2021" is no date
    if month is None:
        return text
    return f"{day or 1}.{month}.{named[4]}"


def _year(found: re.Match[str], month_first: bool) -> float:
    if found["year"]:
        year, month, day = int(found["year"]), int(found["month"]), int(found["day"])
    else:
        year, day, month = int(found["last"]), int(found["first"]), int(found["second"])
        day, month = (month, day) if month_first else (day, month)
    try:
        date = datetime.date(year, month, day)
    except ValueError:
        return math.nan
    start = datetime.date(year, 1, 1)
    days = 366 if year % 4 == 0 and (year % 100 != 0 or year % 400 == 0) else 365
    return year + (date - start).days / days
