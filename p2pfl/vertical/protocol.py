"""A member's whole script for a vertical job: greet, match, learn, and keep the result."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from p2pfl.core.errors import RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Read, Script, Write, computed
from p2pfl.vertical import matching, regression, transfer, tree_partners, trees
from p2pfl.vertical.models import Model, Part, joint_margins
from p2pfl.vertical.people import MAX_COLUMNS, People
from p2pfl.vertical.report import Report, gain, measured
from p2pfl.vertical.sample import MAX_PEOPLE, Sample, sample_of
from p2pfl.vertical.side import Side, tell, told

MIN_PEOPLE, PEOPLE_FOR_A_COLUMN = 100, 5
"""The fewest common people for a model, and for each column of a partner. With fewer, scores give rows away."""


class Columns(Settings):
    """How many columns a partner brings."""

    columns: Annotated[int, Field(ge=1, le=MAX_COLUMNS)]


@dataclass(frozen=True)
class Outcome:
    """What a member keeps.

    Attributes:
        run: the attempt's salt, the same at all members.
        common: the places of the common people in `People.ids`; None after a count.
    """

    run: bytes
    report: Report
    common: Array | None = field(default=None, repr=False)
    model: Model | Part | None = field(default=None, repr=False)


def script(side: Side, people: People, keep: Callable[[Outcome | None], None] = lambda _: None) -> Script[Outcome]:
    """Take part in one attempt.

    `keep` stores the outcome durably; with None, it removes that of an earlier attempt. The label holder keeps its
    outcome last, so if it has one, all partners have theirs.
    """
    side, sizes = yield from matching.greet(side, people)
    yield from computed(keep, None)
    terms = side.terms
    common: Array | None
    if side.is_holder:
        common = yield from matching.ask(side, people.ids, sizes)
    else:
        common = yield from matching.answer(side, people.ids, sizes[terms.holder].ids)
    notes, model = list(people.notes), None
    found: dict[str, Any] = {}
    if common is None:
        notes.append(f"only {terms.holder} learns the count")
    else:
        few = matching.explained(len(common), side, people, sizes)
        if terms.has_model and len(common) < MIN_PEOPLE:
            raise RoundFailed(f"{few}, and a model needs {MIN_PEOPLE}; check that all chose the same kind of id")
        if len(common) < min(len(people.ids), *(size.ids for size in sizes.values())) / 10:
            notes.append(f"{few}; check that all chose the same kind of id")
    if common is not None and terms.has_model:
        yield from _verify_columns(side, people, len(common))
        if len(common) > MAX_PEOPLE:
            notes.append(f"the model uses a sample of {MAX_PEOPLE:,} people")
        sample = yield from computed(sample_of, people, common, terms)
        learn = _transfer if terms.action == "transfer" else _lead if side.is_holder else _follow
        model, found = yield from learn(side, people, sample)
    notes += found.pop("notes", ())
    count = None if common is None else len(common)
    report = Report(action=terms.action, member=side.name, common=count, notes=tuple(notes), **found)
    outcome = Outcome(side.salt, report, None if terms.action == "count" else common, model)
    for partner in side.partners if side.is_holder else ():
        yield Read(partner, 1)
    yield from computed(keep, outcome)
    if not side.is_holder:
        yield Write(terms.holder, b"\x01")
    return outcome


def _verify_columns(side: Side, people: People, common: int) -> Script[None]:
    counts = {}
    if not side.is_holder:
        counts[side.name] = len(people.columns)
        yield tell(side.terms.holder, Columns(columns=len(people.columns)))
    for partner in side.partners if side.is_holder else ():
        counts[partner] = (yield from told(partner, Columns)).columns
    for partner, columns in counts.items():
        if common < PEOPLE_FOR_A_COLUMN * columns:
            raise RoundFailed(
                f"only {common:,} ids are common to all, and the {columns:,} columns of {partner} need "
                f"{PEOPLE_FOR_A_COLUMN * columns:,}; it must choose fewer columns"
            )


Learned = tuple[Model | Part | None, dict[str, Any]]
"""A member's part, and its entries for the report."""


def _own(side: Side, people: People) -> dict[str, Any]:
    return {"run": side.salt.hex(), "id": tuple(people.written), "columns": dict(people.columns)}


def _lead(side: Side, people: People, sample: Sample) -> Script[Learned]:
    terms, names = side.terms, list(people.columns)
    joint = yield from (trees.lead(side, sample, names) if terms.has_trees else regression.lead(side, sample))
    own = yield from computed(sample_of, people, np.arange(len(people.ids)), terms)
    alone = yield from (trees.train_alone(side, own, names) if terms.has_trees else regression.train_alone(side, own))
    widths = {name: len(given) for name, given in joint.given.items()}
    model = Model(
        target=str(terms.target), classes=people.classes, alone=alone, together=joint.model, widths=widths,
        **_own(side, people),
    )  # fmt: skip

    def entries() -> dict[str, Any]:
        x, y = sample.x[:, sample.held_out], sample.y[sample.held_out]
        margins = {**joint.without, "": joint_margins(joint.model, x, list(joint.given.values()))}
        without = {name: measured(y, model.linked(each), sample.is_logistic) for name, each in margins.items()}
        together, single = without.pop(""), measured(y, model.predict(x), sample.is_logistic)
        added = {name: gain(together, without.get(name, single)) for name in side.partners}
        found: dict[str, Any] = {"alone": single, "together": together, "added": added, "sums": joint.sums}
        if (gain(together, single) or 0) < 0:
            found["notes"] = ["together is worse than alone on these people; the partners' columns may not be worth it"]
        return {"model": terms.model, "held_out": sample.people - sample.training_people, **found}

    return model, (yield from computed(entries))


def _follow(side: Side, people: People, sample: Sample) -> Script[Learned]:
    if side.terms.has_trees:
        questions = yield from tree_partners.follow(side, sample)
        used = dict.fromkeys(list(people.columns)[each.column] for each in questions)
        note = f"the trees ask about {len(questions)} cuts of these columns: {', '.join(used) or 'none'}"
        return Part(questions=questions, **_own(side, people)), {"model": "trees", "notes": [note]}
    score, unit, sums = yield from regression.follow(side, sample)
    found = {"model": side.terms.model, "sums": {side.name: sums}, "notes": _unused(side, people, score.inputs)}
    return Part(score=score, unit=unit, **_own(side, people)), found


def _unused(side: Side, people: People, inputs: Any) -> list[str]:
    used = {each.column for each in inputs}
    unused = ", ".join(name for place, name in enumerate(people.columns) if place not in used)
    return [f"{side.name} does not use {unused}: too few people differ there"] if unused else []


def _transfer(side: Side, people: People, sample: Sample) -> Script[Learned]:
    everybody = yield from computed(sample_of, people, np.arange(len(people.ids)), side.terms)
    if side.is_holder:
        return None, {"sums": (yield from transfer.lead(side, everybody, sample, people.classes))}
    own, target, sums = yield from transfer.follow(side, everybody, sample)
    model = Model(target=str(side.terms.target), classes=target.classes or (), alone=own, **_own(side, people))
    notes = _unused(side, people, own.inputs)
    if sums <= len(own.inputs):
        notes.append(
            f"so few people allow {sums} sums, so the model uses the {sums - 1} principal components of its "
            f"{len(own.inputs)} inputs; more common people, or fewer and better columns, improve it"
        )
    return model, {"model": "regression", "sums": {side.name: sums}, "notes": notes}
