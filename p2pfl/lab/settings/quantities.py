"""Reads bandwidths and durations as people write them: `100 Mbit/s`, `12,5 MB/s`, `45 ms`. Nothing is guessed."""

import re
import unicodedata
from collections.abc import Iterable

_NUMBER_AND_UNIT = re.compile(r"[~≈]?\s*([-+]?[.,]?\d(?:[\d.,' ]*\d)?(?:[eE][-+]?\d+)?)\s*(.*)")
_GROUPED = r"[1-9]\d{0,2}(?:[%s' ]\d{3})+"
_AMBIGUOUS = re.compile(r"\+?[1-9]\d{0,2}([.,])\d{3}")
_RATE = re.compile(r"([kmgt]?)(i?)(?:(bit)s?(?:/s|ps)?|(b|bytes?)(/s|ps))", re.IGNORECASE)
_PER_SECOND = re.compile(r"(?:/|per)(?:s|secs?|second|秒)$", re.IGNORECASE)
_SECONDS = {
    **dict.fromkeys(("us", "μs", "microsecond", "microseconds", "微秒"), 1e-6),
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds", "毫秒"), 1e-3),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds", "秒"), 1.0),
    **dict.fromkeys(("min", "minute", "minutes", "分钟"), 60.0),
}


def number_and_unit(text: str) -> tuple[str, str]:
    """Split a text into its number and what follows it. The number is empty if the text begins with none."""
    text = unicodedata.normalize("NFKC", text).strip()
    parts = _NUMBER_AND_UNIT.fullmatch(text)
    return (parts[1], parts[2]) if parts else ("", text)


def decimal_mark_of(numbers: Iterable[str]) -> str:
    """Return the decimal mark that these numbers prove, as 0.02 and 12,5 do; empty if they prove none, or both."""
    marks = set()
    for number in numbers:
        decimals = re.fullmatch(r"\d*([.,])\d+", number)
        if decimals and not _AMBIGUOUS.fullmatch(number):
            marks.add(decimals[1])
    return marks.pop() if len(marks) == 1 else ""


def read_number(text: str, mark: str) -> float:
    """Return a number with either decimal mark. `mark` decides about one like 1.234, and may be empty.

    Raises:
        ValueError: the text is no number, or may be two.
    """
    if ambiguous := _AMBIGUOUS.fullmatch(text):
        whole, fraction = text.replace(ambiguous[1], ""), text.replace(",", ".")
        if not mark:
            raise ValueError(f"may be {whole} or {float(fraction):g}; write {whole} or {fraction}0")
        return float(fraction if ambiguous[1] == mark else whole)
    for point, separator in (".,", ",."):
        if re.fullmatch(rf"[-+]?(?:\d*|{_GROUPED % separator})(?:[{point}]\d+)?(?:[eE][-+]?\d+)?", text) and text:
            return float(re.sub(f"[{separator}' ]", "", text).replace(point, "."))
    raise ValueError("is no number; write one, or leave the cell empty")


def bytes_a_second(unit: str) -> float:
    """Return the bytes a second that a unit of bandwidth stands for. `Mb/s` and `Mbps` are bits, and `MB/s` is bytes.

    Raises:
        ValueError: it is no such unit, or may be bits or bytes.
    """
    parts = _RATE.fullmatch(_PER_SECOND.sub("/s", unit.replace(" ", "")))
    if parts is None:
        raise ValueError("needs a unit of bandwidth; write it as in 100 Mbit/s or 12.5 MB/s")
    prefix, binary, bit, letter, per = parts.groups()
    # Text that is all in one case has lost the difference between b and B. Only "mbps" is known to mean bits.
    if (prefix in ("m", "g") and (letter, per) == ("b", "/s")) or (letter == "B" and per.isupper()):
        raise ValueError("may be bits or bytes; write the unit as in 100 Mbit/s or 12.5 MB/s")
    multiple = (1024.0 if binary else 1000.0) ** ["", "k", "m", "g", "t"].index(prefix.lower())
    return multiple / 8 if bit or letter == "b" else multiple


def seconds(unit: str) -> float:
    """Return the seconds that a unit of time stands for.

    Raises:
        ValueError: it is no such unit.
    """
    if unit.lower() not in _SECONDS:
        raise ValueError("needs a unit of time; write it as in 20 ms or 0.02 s")
    return _SECONDS[unit.lower()]
