"""The notes and warnings that a member reads before it approves a vertical job. `kind.py` asks for them.

In a vertical job, members have different columns about the same people. The *label holder* has the column to predict,
and the others are *partners*. A job's `action` may be to `train` a joint model, which gives the label holder *scores*
for each person; or to `value` the partners' columns, which tells it how well each predicts the label.

A joint model may consist of trees. Ordinarily the values of their leaves are secret-shared, so the label holder learns
only scores. With `--consent trees` it gets *open leaves*, and a partner's answers to the trees' yes-or-no questions.
"""

# ruff: noqa: PLC0415

from typing import TYPE_CHECKING

from p2pfl.core.text import elapsed_text
from p2pfl.node.jobs.kind import Checked, OwnJob
from p2pfl.vertical.job.score_limits import counted_scores
from p2pfl.vertical.terms import VerticalCharter

if TYPE_CHECKING:
    from p2pfl.vertical.rows.people import People


FEW_COLUMNS_FOR_TREES = 2
"""A partner with at most so many columns is warned. In `benchmarks/leaks.py`, four scores of each person were enough to
explain 98 % of such columns."""
VALUED = "valued"
"""A partner creates a file of this name in the folder of a `value` job, before it answers. It outlasts clean-ups."""
NOTABLE_SECONDS = 60
"""An approver is told how long matching takes, if it is longer."""
TRANSFER_TAG_SECONDS = 5e-6
"""Seconds for each id of either side, if ids are matched by oblivious transfers and not on an elliptic curve."""
PAILLIER_BITS_IN_A_SECOND = 9600
"""One encryption with a key of this size would take a second. The time grows with the cube of the size."""


def notes_and_warnings(job: OwnJob[VerticalCharter], people: "People") -> Checked:
    """Return what the approver should know, given the people in its own table."""
    from p2pfl.vertical.rows.persons import person_notes

    terms = job.charter.vertical
    on_table = [note for note in people.notes if note not in people.warnings]
    notes = [f"{len(people.ids):,} ids ({people.shape})", *on_table, *person_notes(terms, people)]
    columns = ", ".join(people.columns) or "no column of this member"
    if terms.action == "value" and job.member == terms.holder:
        notes.append(f"your own columns, whose information values only you see: {columns}")
    elif terms.action == "value":
        notes.append(f"{terms.holder} learns the name and the information value of: {columns}")
    elif terms.has_target:
        notes.append(f"the model may use: {columns}")
    notes += [*_notes_on_leaves(job), *_notes_on_time(job, len(people.ids))]
    warnings = [
        *people.warnings,
        *_warnings_on_earlier_values(job),
        *_warnings_on_few_columns(job, len(people.columns)),
        *_warnings_on_many_people(job, len(people.ids)),
    ]
    return Checked(tuple(notes), tuple(warnings))


def _notes_on_leaves(job: OwnJob[VerticalCharter]) -> list[str]:
    """Return what a partner's choice means for the leaves of trees."""
    terms = job.charter.vertical
    if not terms.has_trees or job.member == terms.holder:
        return []
    if "trees" in job.options.consent:
        return [f"with --consent trees, {terms.holder} may get your answers for everybody who is held out or scored"]
    return [f"without --consent trees, the leaves stay shared, and {terms.holder} gets only scores"]


def _notes_on_time(job: OwnJob[VerticalCharter], ids: int) -> list[str]:
    """Return lines on the slow parts of a job, for a member with so many ids."""
    from p2pfl.crypto.curves import curve_of

    terms = job.charter.vertical
    notes = []
    seconds_for_an_id = (
        TRANSFER_TAG_SECONDS if terms.has_transfer_tags else curve_of(job.charter.security.suite).seconds
    )
    matching_seconds = (ids + terms.most_ids) * seconds_for_an_id
    if matching_seconds > NOTABLE_SECONDS:
        notes.append(f"matching takes about {elapsed_text(matching_seconds)} of processor time")
    if terms.scheme == "paillier" and job.member == terms.holder:
        encryptions_per_id = terms.steps if terms.action == "train" else 1
        seconds = ids * encryptions_per_id * (terms.key_bits / PAILLIER_BITS_IN_A_SECOND) ** 3
        notes.append(f"Paillier's scheme takes about {elapsed_text(seconds)} if all people are common")
    return notes


def _warnings_on_earlier_values(job: OwnJob[VerticalCharter]) -> list[str]:
    """Return a warning for a partner that has done a `value` job with the same data set and label holder before."""
    terms = job.charter.vertical
    if terms.action != "value" or job.member == terms.holder:
        return []
    for each in job.earlier():
        has_same_data = each.datasets.get(job.member) == job.dataset.name
        if has_same_data and terms.holder in each.datasets and (each.folder / VALUED).exists():
            return [
                f"job {each.id[:8]} has valued this data set already; if {terms.holder} has changed one id or label "
                "since, the new values can show that person, so ask why it needs them"
            ]
    return []


def _warnings_on_few_columns(job: OwnJob[VerticalCharter], columns: int) -> list[str]:
    """Return a warning for a partner that brings so few columns that its scores give them away."""
    terms = job.charter.vertical
    gives_scores = counted_scores(job) > 0  # False at the label holder, without a training, and with open leaves
    if not gives_scores:
        return []
    if terms.has_trees and columns <= FEW_COLUMNS_FOR_TREES:
        return [
            f"with so few columns, scores of trees show {terms.holder} nearly each person's range; bring more columns"
        ]
    # Each step gives the label holder one score of a person, which is a linear equation about that person's columns.
    # Little stays unknown once there are more than half as many equations as columns.
    if not terms.has_trees and 2 * terms.steps > columns:
        return [
            f"{terms.steps} scores for each person show {terms.holder} nearly everything about {columns} columns; "
            "bring more columns, or ask for fewer --steps"
        ]
    return []


def _warnings_on_many_people(job: OwnJob[VerticalCharter], people: int) -> list[str]:
    """Return a warning for a partner that may have too many people to score with the trees.

    For scoring, a partner makes a table of limited size, with each person's answers to all questions about its columns.
    The estimate is the worst case, so it is no refusal: trees often stop early, or ask about other members' columns.
    """
    from p2pfl.vertical.inference.scoring import answers_fit_into_table

    terms = job.charter.vertical
    if not terms.has_trees or job.member == terms.holder:
        return []
    partners = len(job.charter.members) - 1
    has_open_leaves = "trees" in job.options.consent and partners == 1  # A second partner might not consent.
    most_trees = terms.trees_of_a_turn(partners)  # The job's trees are divided equally among the partners.
    # If k trees fit, so do 1 to k - 1. So counting the numbers of trees that fit gives the largest of them.
    fitting_trees = sum(
        answers_fit_into_table(people, trees * terms.depth, has_open_leaves=has_open_leaves)
        for trees in range(1, most_trees + 1)
    )
    if fitting_trees == most_trees:
        return []
    return [
        f"{people:,} people may be too many to score with these trees; bring fewer, or ask {terms.holder} for a job "
        f"with --trees {fitting_trees * partners}"
    ]
