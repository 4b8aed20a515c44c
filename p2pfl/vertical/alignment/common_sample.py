"""After matching, all members agree on the `Sample` of the common ids, and check that it suffices for a model.

In a vertical job, members have different columns about the same people. The *label holder* has the target, and the
others are *partners*. Matching has found the ids that all of them have. Here each of these ids gets a `Role`, such as
training or held out, and each member selects its rows for them from its table, `People`. One person may have several
ids, such as one for each month, and the limits count persons.

Each member runs `agree_on_sample` as a `Script`: a generator that yields what it sends, receives and computes.
`computed(f, ...)` is the step that calls a slow function.
"""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.vertical.rows.people import MAX_COLUMNS, People
from p2pfl.vertical.rows.persons import person_notes, persons_of
from p2pfl.vertical.rows.sample import MAX_SAMPLE, Role, Sample, roles_of, sample_of
from p2pfl.vertical.side import Side, receive_array, receive_message, send_array, send_message

MIN_PEOPLE = 100
"""The fewest common people for a model. With fewer, scores and sums would be about single people. A cautious choice."""
PEOPLE_FOR_A_COLUMN = 5
"""The fewest common people for each column of a partner. With about as many columns as people, its inputs can fit any
labels, and its scores tell more about single rows. A cautious choice."""
TWIN_SHARE = 0.5
"""A *twin* of a held-out row is an equal row in training. Twins make a model's metrics look too good.

If this share of the held-out rows has a twin, beyond what chance gives, a note says so. For comparison: if each person
has two equal rows, about 0.8 of the held-out rows have a twin."""
_HASH_FACTOR = np.uint64(0x9E3779B97F4A7C15)
"""Any large odd number spreads rows over 64 bits."""


class Columns(Settings):
    """A partner's message that says how many columns it brings."""

    columns: Annotated[int, Field(ge=1, le=MAX_COLUMNS)]


class Common(NamedTuple):
    """What a member knows of the common ids before it trains.

    Attributes:
        sample: its rows of them.
        people: how many persons they belong to.
        partner_columns: how many columns all partners bring; at a partner, only its own.
        notes: lines for the member.
    """

    sample: Sample
    people: int
    partner_columns: int
    notes: list[str]


def agree_on_sample(side: Side, people: People, places: Array) -> Script[Common]:
    """Return the sample of the common ids, which are at these `places` in `people.ids`.

    Raises:
        RoundFailed: the common ids are too few for a model.
        Malformed: the label holder sends roles that do not exist.
    """
    terms = side.terms
    columns = yield from _exchange_column_counts(side, people)
    roles = yield from _agree_on_roles(side, people, places)
    persons, person_of_id = yield from computed(persons_of, [people.ids[place] for place in places.tolist()], terms)
    if terms.held_out_from is None:
        advice = "bring more" if terms.person is None else "bring more, or name other columns of the id with --person"
        _verify_enough_people(terms.aim, len(persons), "are common to all", advice, columns)
    else:  # The label holder has chosen who is in training, and could choose a few.
        trained = len(np.unique(person_of_id[roles == Role.TRAINING]))
        _verify_enough_people(terms.aim, trained, "are in training before the date", "choose a later date", columns)
    sample = yield from computed(sample_of, people, places, terms, roles)

    notes = person_notes(terms, people)
    if len(places) > MAX_SAMPLE:
        notes.append(f"the job uses a sample of {MAX_SAMPLE:,} ids")
    if terms.action == "train":
        notes += yield from computed(_notes_on_twins, sample, people)
    return Common(sample, len(persons), sum(columns.values()), notes)


def _exchange_column_counts(side: Side, people: People) -> Script[dict[str, int]]:
    """Return each partner's number of columns; at a partner only its own."""
    if not side.is_holder:
        yield send_message(side.terms.holder, Columns(columns=len(people.columns)))
        return {side.name: len(people.columns)}
    counts = {}
    for partner in side.partners:
        counts[partner] = (yield from receive_message(partner, Columns)).columns
    return counts


def _agree_on_roles(side: Side, people: People, common: Array) -> Script[Array]:
    """Return the `Role` of each common id.

    Usually each member computes the roles itself. If rows are held out from a date on, only the label holder can,
    because only it has the dates. Then it sends the roles to the partners.
    """
    is_by_date = side.terms.held_out_from is not None
    if is_by_date and not side.is_holder:
        roles = yield from receive_array(side.terms.holder, np.uint8, len(common))
        if roles.max() > max(Role):
            raise Malformed("it gives an id no role that exists")
        return roles
    roles = (yield from computed(roles_of, people, side.terms))[common]
    if is_by_date:
        for partner in side.partners:
            yield send_array(partner, roles, np.uint8)
    return roles


def _verify_enough_people(aim: str, people: int, which: str, advice: str, columns: dict[str, int]) -> None:
    """Check `MIN_PEOPLE` and `PEOPLE_FOR_A_COLUMN`. All members do, so each can say why the job ends.

    `aim`, `which` and `advice` are parts of the error: what the job makes, which people were counted, and what to do.
    `columns` has each partner's number of columns.
    """
    if people < MIN_PEOPLE:
        raise RoundFailed(f"only {people:,} people {which}, and {aim} needs {MIN_PEOPLE}; {advice}")
    for partner, count in columns.items():
        if people < PEOPLE_FOR_A_COLUMN * count:
            raise RoundFailed(
                f"only {people:,} people {which}, and the {count:,} columns of {partner} need "
                f"{PEOPLE_FOR_A_COLUMN * count:,}; it must choose at most {people // PEOPLE_FOR_A_COLUMN:,}, "
                "with --option columns=A,B"
            )


def _notes_on_twins(sample: Sample, people: People) -> list[str]:
    """Return a note if held-out rows repeat rows in training, as they do if an id names a loan and not its customer."""
    rng = np.random.default_rng(0)
    share = _share_with_twin(sample, sample.x)
    # Rows of a few coarse columns are equal by chance. They still are if each column is shuffled by itself.
    by_chance = _share_with_twin(sample, map(rng.permutation, sample.x))
    if share - by_chance < TWIN_SHARE:
        return []
    return [
        f"{share * 100:.0f} % of the held-out rows equal a row in training; if one person has several ids "
        f"({', '.join(people.written)}), the metrics are too good: name its column with --id, and with --person"
    ]


def _share_with_twin(sample: Sample, columns: Iterable[Array]) -> float:
    """Return the share of the held-out rows whose values in all `columns` are those of a row in training."""
    hashes = np.zeros(len(sample.id_of_row), np.uint64)
    for values in columns:
        _, ranks = np.unique(values, return_inverse=True)
        hashes = hashes * _HASH_FACTOR + ranks.astype(np.uint64)
    return float(np.isin(hashes[sample.held_out], hashes[sample.training]).mean())
