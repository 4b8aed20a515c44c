"""The whole protocol of a vertical job, as one member runs it.

In a *vertical* job, members have different columns about the same people. The *label holder* has the column to predict,
and the others are its *partners*. The protocol has three steps:

1. The members greet each other, and privately find the *common* people, whom all have (`alignment/matching.py`).
2. If the job has a target, they train a model (`training.py`) or rate the columns (`value.py`). Other jobs stop after
   matching; the action `count` keeps only the number of common people.
3. Each member stores its `Outcome`.

A `Script` is a generator without I/O. It yields what to read, to write or to compute, and its caller does that. If a
job is interrupted, it starts again from the first step, as a new *attempt*.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Read, Script, Write, computed
from p2pfl.vertical.alignment import matching
from p2pfl.vertical.alignment.common_sample import MIN_PEOPLE
from p2pfl.vertical.alignment.overlap_notes import small_overlap_advice, small_overlap_text, unmatched_notes
from p2pfl.vertical.evaluation.validation import KnownRows
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.report import Report
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.side import Side
from p2pfl.vertical.training import Learned, learn
from p2pfl.vertical.value import value_columns

SMALL_OVERLAP_DIVISOR = 10
"""If less than one in so many ids of the smallest table is common, a note asks whether the ids are of the same kind."""
KEPT = b"\x01"
"""A partner's last message: it has stored its outcome."""


@dataclass(frozen=True)
class Outcome:
    """What a member keeps.

    Attributes:
        run: a random value that identifies the attempt, the same at all members.
        report: the figures and notes for the member's operator.
        common: the places of the common people in `People.ids`; None for the action `count`.
        model: its model, or its part of the joint one; None if it gets neither.
        held_out: the rows on which the label holder has measured a joint model; else None.
    """

    run: bytes
    report: Report
    common: Array | None = field(default=None, repr=False)
    model: Model | Part | None = field(default=None, repr=False)
    held_out: KnownRows | None = field(default=None, repr=False)


def script(side: Side, people: People, keep: Callable[[Outcome | None], None] = lambda _: None) -> Script[Outcome]:
    """Take part in one attempt.

    Args:
        side: this member's name and role, and the job's terms.
        people: its table.
        keep: stores an outcome durably. Called with None, it removes the outcome of an earlier attempt.

    Raises:
        RoundFailed: the members' tables do not suit the job.
        Malformed: another member breaks the protocol.
    """
    terms = side.terms
    side, sizes = yield from matching.greet(side, people)  # the sizes of the others' tables, by name
    yield from computed(keep, None)  # Remove an earlier outcome. `computed` has the caller run a slow function.

    common: Array | None  # None at a partner, if the action is `count`
    if side.is_holder:
        common = yield from matching.lead(side, people.ids, sizes)
    else:
        common = yield from matching.follow(side, people.ids, sizes[terms.holder].ids)
    count = None if common is None else len(common)
    notes = [*people.notes, *_judge_overlap(side, people, sizes, count)]

    learned = Learned()  # It stays empty if the job has no target.
    if common is not None and terms.has_target:
        next_script = value_columns if terms.action == "value" else learn
        learned = yield from next_script(side, people, common)
    report = Report(
        action=terms.action, member=side.name, common=count, notes=(*notes, *learned.notes), **learned.entries
    )
    kept_common = None if terms.action == "count" else common
    outcome = Outcome(side.salt, report, kept_common, learned.model, learned.held_out)
    yield from _keep_in_order(side, keep, outcome)
    return outcome


def _keep_in_order(side: Side, keep: Callable[[Outcome], None], outcome: Outcome) -> Script[None]:
    """Store the outcome, the label holder last. So if it has a model, all partners have their parts of that model."""
    if side.is_holder:
        for partner in side.partners:
            yield Read(partner, len(KEPT))
        yield from computed(keep, outcome)
    else:
        yield from computed(keep, outcome)
        yield Write(side.terms.holder, KEPT)


def unknown_count_note(holder: str) -> str:
    """Return what a partner is told in place of the result of the action `count`."""
    return f"only {holder} learns the count"


def _judge_overlap(side: Side, people: People, sizes: dict[str, matching.Size], common: int | None) -> list[str]:
    """Return notes on the number of `common` people. It is None at a partner, if the action is `count`.

    Raises:
        RoundFailed: the common people are too few for a model.
    """
    notes = unmatched_notes(side, people, sizes)
    if common is None:
        return [unknown_count_note(side.terms.holder), *notes]
    overlap = small_overlap_text(common, side, people, sizes)
    advice = small_overlap_advice(people, sizes)
    if side.terms.has_target and common < MIN_PEOPLE:
        raise RoundFailed(f"{overlap}, and {side.terms.aim} needs {MIN_PEOPLE}; {advice}")
    smallest_table = min(len(people.ids), *(size.ids for size in sizes.values()))
    if common < smallest_table / SMALL_OVERLAP_DIVISOR:
        return [f"{overlap}; {advice}"]  # It describes all members' ids, and so replaces the notes on unmatched forms.
    return notes
