"""Tells which ids belong to one person, in a vertical job: one whose members match their tables' rows by an id.

An id can have several columns, such as a customer and a month. Then one person has many ids. A model must hold out
whole persons, or it would be measured on people whom it has seen. The job's minimum sizes count persons, too.

So the job's settings have `terms.person`: the numbers, from 1, of the id's columns that identify the person. For the id
(customer, month) that is (1,). If it is None, each id is a person. `with_person` sets it when the job is proposed, and
with `persons_of` all members then find the same persons without a message.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.draws import Array
from p2pfl.tables.cells.dates import is_date
from p2pfl.tables.matching import folded
from p2pfl.vertical.rows.ids import joined
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.terms import VerticalTerms


def with_person(terms: VerticalTerms, holder: People, names: Sequence[str]) -> VerticalTerms:
    """Return the terms of a new job with `person` set, if it has a model and its ids have several columns.

    Args:
        terms: the job's settings so far.
        holder: the rows of the label holder, the member that has the target.
        names: the columns that `--person` names. Without any, `terms.person` stays, or is guessed if it is not set.

    Raises:
        InvalidConfig: a name is no column of the id.
    """
    id_columns = [folded(name) for name in holder.written]  # `written` has the id's cells by column name.
    for name in names:
        if folded(name) not in id_columns:
            raise InvalidConfig(
                f"--person {name}: is no column of the id; all members must also name it with --id",
                settings=("person",),
            )
    if not terms.has_target or terms.id_parts == 1:
        return terms
    if names:
        indices = sorted({id_columns.index(folded(name)) for name in names})
    elif terms.person is not None:
        return terms
    else:
        indices = [_likeliest_person(holder)]
    return terms.model_copy(update={"person": tuple(index + 1 for index in indices)})


def _likeliest_person(holder: People) -> int:
    """Return the index of the id's column with the most distinct values.

    A column of dates is taken only if there is no other: a table may have more days than customers.
    """
    columns = zip(*map(_parts_of, holder.ids), strict=True)
    distinct_values = [len(set(column)) for column in columns]
    are_dates = [is_date(cells[0]) for cells in holder.written.values()]
    return max(range(len(are_dates)), key=lambda index: (not are_dates[index], distinct_values[index]))


def person_notes(terms: VerticalTerms, people: People) -> list[str]:
    """Return a note that names this member's columns of the person, if an id has several columns."""
    if terms.person is None:
        return []
    names = " and ".join(name for number, name in enumerate(people.written, 1) if number in terms.person)
    return [
        f"a person is named by {names}: its rows are held out together, and count once for the limits; "
        f"{terms.holder} can choose other columns of the id with --person"
    ]


def persons_of(ids: Sequence[bytes], terms: VerticalTerms) -> tuple[list[bytes], Array]:
    """Return the distinct persons of distinct ids, and for each id the index of its person among them, int64 [ids].

    A person is encoded like an id. For example, the person of (customer 7, May) has the same bytes as the id
    (customer 7) of another job. So with the same seed, both jobs hold out the same customers.
    """
    if terms.person is None:
        return list(ids), np.arange(len(ids))
    indices: dict[bytes, int] = {}
    person_of_id = []
    for parts in map(_parts_of, ids):
        person = joined([parts[number - 1] for number in terms.person])
        person_of_id.append(indices.setdefault(person, len(indices)))
    return list(indices), np.array(person_of_id, np.int64)


def _parts_of(encoded_id: bytes) -> list[str]:
    """Return the columns of an id that has several. `ids.joined` has written each as LENGTH:TEXT."""
    rest = encoded_id.decode()
    parts = []
    while rest:
        length, _, rest = rest.partition(":")
        parts.append(rest[: int(length)])
        rest = rest[int(length) :]
    return parts
