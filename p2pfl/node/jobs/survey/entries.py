"""Puts a member's lists into a survey's table, and reads the union from the total of all tables."""

from pydantic import TypeAdapter

from p2pfl.core.errors import Malformed
from p2pfl.core.inputs import MAX_CATEGORIES, Lists
from p2pfl.core.survey import SIZES, USUAL_SIZE, SurveyTerms, Value
from p2pfl.crypto.union_table import Table, cells_for, entry_count, filled, union_in

_LIST_BYTES = 2
_TEXT = b"t"
_NUMBER = b"n"
"""An item is the number of its list, one of these two marks, and the value."""
_VALUE: TypeAdapter[Value] = TypeAdapter(Value)


def entries_in(lists: Lists) -> int:
    """Return how much of a survey's `size` these values take."""
    return entry_count(_item_of(0, value) for values in lists.values() for value in values)


def size_for(entries: int) -> int | None:
    """Return the smallest size that holds so many entries; None if none does."""
    return next((size for size in SIZES if size >= entries), None)


def default_size(own: Lists) -> int:
    """Return the size for a proposer with these values. It leaves room for four times as many."""
    return max(USUAL_SIZE, size_for(4 * entries_in(own)) or SIZES[-1])


def table_of(lists: Lists, terms: SurveyTerms, salt: bytes, secret: bytes) -> Table:
    """Return what a member adds to the sum. It has only the lists that the terms name."""
    items = {_item_of(number, value) for number, name in enumerate(terms.lists) for value in lists.get(name, ())}
    return filled(items, salt, cells_for(terms.size), secret)


def lists_in(total: Table, terms: SurveyTerms, salt: bytes) -> Lists:
    """Return the union of each list.

    Raises:
        Unreadable: the table has overflowed, or the total is damaged.
        Malformed: the total is damaged, or a list has too many values.
    """
    lists: Lists = {name: [] for name in terms.lists}
    for item in sorted(union_in(total, salt)):
        number = int.from_bytes(item[:_LIST_BYTES])
        value = _value_in(item)
        if number >= len(terms.lists) or value is None or _item_of(number, value) != item:
            raise Malformed("the total has an entry that is no value of any list")
        lists[terms.lists[number]].append(value)
    for name, values in lists.items():
        if len(values) > MAX_CATEGORIES:
            raise Malformed(f"the members have {len(values):,} values for {name!r}, which may have {MAX_CATEGORIES:,}")
    return lists


def _item_of(number: int, value: Value) -> bytes:
    content = _TEXT + value.encode() if isinstance(value, str) else _NUMBER + b"%d" % value
    return number.to_bytes(_LIST_BYTES) + content


def _value_in(item: bytes) -> Value | None:
    """Return None unless the item has UTF-8 or a whole number, within their limits."""
    content = item[_LIST_BYTES + 1 :]
    try:
        if item[_LIST_BYTES : _LIST_BYTES + 1] == _TEXT:
            return _VALUE.validate_python(content.decode(), strict=True)
        return _VALUE.validate_json(content, strict=True)
    except ValueError:
        return None
