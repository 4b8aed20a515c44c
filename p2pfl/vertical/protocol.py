"""A member's whole script for a vertical job: greet, match, learn, and keep the result."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from p2pfl.core.errors import RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Read, Script, Write, computed
from p2pfl.vertical import matching, regression, transfer, tree_partners, trees
from p2pfl.vertical.inputs import Input
from p2pfl.vertical.models import Model, Part, joint_margins
from p2pfl.vertical.people import MAX_COLUMNS, People
from p2pfl.vertical.regression import Joint
from p2pfl.vertical.report import Report, gain, metrics_of
from p2pfl.vertical.sample import MAX_PEOPLE, Sample, sample_of
from p2pfl.vertical.side import Side, receive_message, send_message

MIN_PEOPLE = 100
"""The fewest common people for a model. With fewer, scores and sums would be about single people. A cautious choice."""
PEOPLE_FOR_A_COLUMN = 5
"""The fewest common people for each column of a partner. With about as many columns as people, its inputs can fit any
labels, and its scores tell more about single rows. A cautious choice."""
SMALL_OVERLAP_DIVISOR = 10
"""If less than one in so many ids of the smallest table is common, a note asks whether the ids are of the same kind."""
KEPT = b"\x01"
"""A partner's last message: it has stored its outcome."""


class Columns(Settings):
    """A partner's message that says how many columns it brings."""

    columns: Annotated[int, Field(ge=1, le=MAX_COLUMNS)]


@dataclass(frozen=True)
class Outcome:
    """What a member keeps.

    Attributes:
        run: the attempt's salt, the same at all members.
        report: what the member is told.
        common: the places of the common people in `People.ids`; None after a count.
        model: its model, or its part of the joint one; None if it gets neither.
    """

    run: bytes
    report: Report
    common: Array | None = field(default=None, repr=False)
    model: Model | Part | None = field(default=None, repr=False)


@dataclass(frozen=True)
class _Learned:
    """What a member has after learning: its model or part, further attributes of its `Report`, and notes for that."""

    model: Model | Part | None = None
    entries: dict[str, Any] = field(default_factory=dict)
    notes: Sequence[str] = ()


def script(side: Side, people: People, keep: Callable[[Outcome | None], None] = lambda _: None) -> Script[Outcome]:
    """Take part in one attempt.

    `keep` stores the outcome durably; with None, it removes that of an earlier attempt.

    Raises:
        RoundFailed: the members' tables do not suit the job.
        Malformed: another member breaks the protocol.
    """
    terms = side.terms
    side, sizes = yield from matching.greet(side, people)
    yield from computed(keep, None)

    common: Array | None
    if side.is_holder:
        common = yield from matching.lead(side, people.ids, sizes)
    else:
        common = yield from matching.follow(side, people.ids, sizes[terms.holder].ids)
    count = None if common is None else len(common)
    notes = [*people.notes, *_judge_overlap(side, people, sizes, count)]

    learned = _Learned()
    if common is not None and terms.has_model:
        if len(common) > MAX_PEOPLE:
            notes.append(f"the model uses a sample of {MAX_PEOPLE:,} people")
        learned = yield from _learn(side, people, common)
    report = Report(
        action=terms.action, member=side.name, common=count, notes=(*notes, *learned.notes), **learned.entries
    )
    outcome = Outcome(side.salt, report, None if terms.action == "count" else common, learned.model)

    # The label holder keeps its outcome last. So if it has one, all partners have theirs, and it can score.
    if side.is_holder:
        for partner in side.partners:
            yield Read(partner, len(KEPT))
        yield from computed(keep, outcome)
    else:
        yield from computed(keep, outcome)
        yield Write(terms.holder, KEPT)
    return outcome


def unknown_count_note(holder: str) -> str:
    """Return what a partner is told after a count."""
    return f"only {holder} learns the count"


def _judge_overlap(side: Side, people: People, sizes: dict[str, matching.Size], common: int | None) -> list[str]:
    """Return notes on the number of common people, which a partner does not know after a count.

    Raises:
        RoundFailed: they are too few for a model.
    """
    if common is None:
        return [unknown_count_note(side.terms.holder)]
    overlap = matching.small_overlap_text(common, side, people, sizes)
    advice = "check that all chose the same kind of id"
    if side.terms.has_model and common < MIN_PEOPLE:
        raise RoundFailed(f"{overlap}, and a model needs {MIN_PEOPLE}; {advice}")
    smallest_table = min(len(people.ids), *(size.ids for size in sizes.values()))
    return [f"{overlap}; {advice}"] if common < smallest_table / SMALL_OVERLAP_DIVISOR else []


def _learn(side: Side, people: People, common: Array) -> Script[_Learned]:
    """Train on the common people, in this member's role."""
    yield from _verify_columns(side, people, len(common))
    sample = yield from computed(sample_of, people, common, side.terms)
    if side.terms.action == "transfer":
        return (yield from _transfer(side, people, sample))
    if side.is_holder:
        return (yield from _lead(side, people, sample))
    return (yield from _follow(side, people, sample))


def _verify_columns(side: Side, people: People, common: int) -> Script[None]:
    """Check `PEOPLE_FOR_A_COLUMN`. A partner and the label holder both do, so both can say why the job ends."""
    counts = {}
    if side.is_holder:
        for partner in side.partners:
            counts[partner] = (yield from receive_message(partner, Columns)).columns
    else:
        counts[side.name] = len(people.columns)
        yield send_message(side.terms.holder, Columns(columns=len(people.columns)))
    for partner, columns in counts.items():
        if common < PEOPLE_FOR_A_COLUMN * columns:
            raise RoundFailed(
                f"only {common:,} ids are common to all, and the {columns:,} columns of {partner} need "
                f"{PEOPLE_FOR_A_COLUMN * columns:,}; it must choose fewer columns"
            )


def _lead(side: Side, people: People, sample: Sample) -> Script[_Learned]:
    """Train the joint model as the label holder, and one on its own columns, which scores whom partners do not know."""
    names = list(people.columns)
    if side.terms.has_trees:
        joint = yield from trees.lead(side, sample, names)
    else:
        joint = yield from regression.lead(side, sample)

    everybody = yield from _everybody(side, people)
    alone: Any
    if side.terms.has_trees:
        alone = yield from trees.train_alone(side, everybody, names)
    else:
        alone = yield from regression.train_alone(side, everybody)

    model = Model(
        target=str(side.terms.target),
        classes=people.classes,
        alone=alone,
        together=joint.model,
        widths={partner: len(given) for partner, given in joint.given.items()},
        **_attributes_of_every_part(side, people),
    )
    return (yield from computed(_with_metrics, side, model, joint, sample))


def _with_metrics(side: Side, model: Model, joint: Joint, sample: Sample) -> _Learned:
    """Measure the label holder's models on the held-out common people."""
    x, y = sample.x[:, sample.held_out], sample.y[sample.held_out]
    margins = joint_margins(joint.model, x, list(joint.given.values()))
    together = metrics_of(y, model.from_margins(margins), sample.is_logistic)
    alone = metrics_of(y, model.predict(x), sample.is_logistic)
    added = {}
    for partner in side.partners:
        if partner in joint.without:
            without = metrics_of(y, model.from_margins(joint.without[partner]), sample.is_logistic)
        else:  # It is the only partner.
            without = alone
        added[partner] = gain(together, without)

    entries = {
        "model": side.terms.model,
        "held_out": sample.people - sample.training_people,
        "alone": alone,
        "together": together,
        "added": added,
        "sums": joint.sums,
    }
    notes = []
    if (gain(together, alone) or 0) < 0:
        notes.append("together is worse than alone on these people; the partners' columns may not be worth it")
    return _Learned(model, entries, notes)


def _follow(side: Side, people: People, sample: Sample) -> Script[_Learned]:
    """Train the joint model as a partner."""
    attributes = _attributes_of_every_part(side, people)
    if side.terms.has_trees:
        questions = yield from tree_partners.follow(side, sample)
        names = list(people.columns)
        used = dict.fromkeys(names[question.column] for question in questions)
        note = f"the trees ask about {len(questions)} cuts of these columns: {', '.join(used) or 'none'}"
        return _Learned(Part(questions=questions, **attributes), {"model": "trees"}, [note])
    score, unit, sums = yield from regression.follow(side, sample)
    entries = {"model": side.terms.model, "sums": {side.name: sums}}
    return _Learned(Part(score=score, unit=unit, **attributes), entries, _unused_columns(side, people, score.inputs))


def _transfer(side: Side, people: People, sample: Sample) -> Script[_Learned]:
    """Teach the partners as the label holder, which gets no model; or learn as a partner."""
    everybody = yield from _everybody(side, people)
    if side.is_holder:
        sums_by_partner = yield from transfer.lead(side, everybody, sample, people.classes)
        return _Learned(entries={"sums": sums_by_partner})

    student, target, sums = yield from transfer.follow(side, everybody, sample)
    model = Model(
        target=str(side.terms.target),
        classes=target.classes or (),
        alone=student,
        **_attributes_of_every_part(side, people),
    )
    notes = _unused_columns(side, people, student.inputs)
    if sums <= len(student.inputs):
        notes.append(
            f"so few people allow {sums} sums, so the model uses the {sums - 1} principal components of its "
            f"{len(student.inputs)} inputs; more common people, or fewer and better columns, improve it"
        )
    return _Learned(model, {"model": "regression", "sums": {side.name: sums}}, notes)


def _everybody(side: Side, people: People) -> Script[Sample]:
    """Return the sample of all this member's people, common or not."""
    return (yield from computed(sample_of, people, np.arange(len(people.ids)), side.terms))


def _attributes_of_every_part(side: Side, people: People) -> dict[str, Any]:
    return {"run": side.salt.hex(), "id": tuple(people.written), "columns": dict(people.columns)}


def _unused_columns(side: Side, people: People, inputs: Sequence[Input]) -> list[str]:
    """Return a note if some of this member's columns gave no input."""
    used = {input.column for input in inputs}
    unused = ", ".join(name for place, name in enumerate(people.columns) if place not in used)
    return [f"{side.name} does not use {unused}: too few people differ there"] if unused else []
