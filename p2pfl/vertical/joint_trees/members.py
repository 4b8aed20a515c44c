"""Trains boosted trees in a vertical job: `lead` is the label holder's side, and `follow` a partner's.

The *label holder* has the column to predict, and its *partners* have further columns about the same people. Both sides
are *scripts*: generators that yield what to send, receive and compute (`mpc/runtime/script.py`). The trees are
grown on secret shares between two members at a time. Their candidate splits are called *questions*. A *run* is a list
of related questions, such as the rising cuts of one column. Members tell each other only their `run_lengths`.

1. Each partner sends an `Offer` with its run lengths, and gets the label holder's `Plan` (`plan.py`).
2. The label holder takes one *turn* with each partner, in the order of their names: the two grow trees (`turn.py`).
   Each row's sum of the leaves so far (`joint_sums`) stays secret-shared. After its turn, a partner hands its shares of
   these sums to the next partner, so that the next trees continue the boosting.
3. If all partners consent, the leaves of each turn are revealed (*opened*) to the label holder, which so gets an
   ordinary model (`opened.py`). Otherwise each member keeps its shares of the leaves.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.joint_trees.opened import OpenTurn, distinct_questions, open_model, see_turn, show_turn
from p2pfl.vertical.joint_trees.plan import Offer, Plan, verify_plan
from p2pfl.vertical.joint_trees.questions import MAX_CUTS, Candidates, best_candidates, candidates_of
from p2pfl.vertical.joint_trees.targets import Targets
from p2pfl.vertical.joint_trees.turn import Grown, Inputs, take_turn
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.shares.session import start_session
from p2pfl.vertical.side import Side, receive_array, receive_message, send_array, send_message
from p2pfl.vertical.terms import MAX_OPEN_CUTS
from p2pfl.vertical.tree_models import Question, SharedTrees, Trees, Turn
from p2pfl.vertical.trees import constant_model

NEARLY_ALL = 0.9
"""If the partner knows this fraction of the label holder's people, the joint trees may start from a constant.

Usually they continue the trees that the label holder has grown alone, because those have seen more people. With nearly
all people in common, that advantage is small, and continuing lost 0.005 AUC on average over six real tables."""
UNEVEN_WEIGHTS = 32
"""If the largest sample weight is so many times the mean, a note says that the others are rounded coarsely."""


class PartnerTrees(NamedTuple):
    """What a partner ends with.

    Attributes:
        turn: its part of the trees; None if their leaves were opened.
        questions: its distinct questions that the trees ask.
        usable_columns: the indices of its columns that have at least one question.
    """

    turn: Turn | None
    questions: tuple[Question, ...]
    usable_columns: set[int]


def lead(
    side: Side, sample: Sample, names: list[str], alone: Trees, alone_people: int, *, is_thinned: bool = False
) -> Script[Joint]:
    """Train as the label holder.

    Args:
        side: this member in the job.
        sample: its rows of the people that all members know; at most `losses.MAX_ROWS`.
        names: the names of its columns.
        alone: the trees that it has grown on its own columns. The joint trees usually continue them.
        alone_people: the number of people on which `alone` was trained.
        is_thinned: whether rows were dropped from `sample` to keep within that limit.

    Raises:
        RoundFailed: the label holder has too many held-out rows.
        Malformed: a partner breaks the protocol.
    """
    candidates, columns_left_out = yield from computed(
        best_candidates, sample, OWN_BIN_ROWS, alone.gains(), text="preparing the columns"
    )
    plan, offers = yield from _announce_plan(side, sample, candidates.run_lengths)
    sees_whole_table = not is_thinned and not columns_left_out
    starts_anew = sees_whole_table and _may_start_anew(sample, offers, alone_people)
    start = constant_model(sample, names) if starts_anew else alone
    start_margins = yield from computed(start.of, sample.x)  # its predictions, as log odds or numbers
    targets = Targets.of(sample, start_margins)
    yield from computed(side.before_scores)  # The last check of whether this member may take part; it raises if not.

    grown, open_turns = yield from _take_turns(side, sample, plan, offers, candidates, targets)

    turns = {partner: result.turn for partner, result in grown.items()}
    shared = SharedTrees(start=start, unit=targets.unit, turns=turns)
    # The report judges each partner by the predictions for the held-out rows before and after its turn.
    scores = {partner: shared.scores_of(np.asarray(result.held_out_sums)) for partner, result in grown.items()}
    before, after = _margins_around_turns(start_margins[sample.held_out], scores)
    notes = (
        *_notes_on_turns(offers, shared.turns),
        *_notes_on_columns(side, len(names), columns_left_out),
        *_notes_on_weights(sample),
    )
    kept = {partner: len(turn.leaves) for partner, turn in shared.turns.items()}
    joint = Joint(shared, scores, before, notes=notes, with_partner=after, kept_trees=kept, starts_anew=starts_anew)
    if not plan.opens_leaves:
        return joint
    model = yield from computed(open_model, start, len(names), open_turns, targets.unit)
    partners_answers = {partner: turn.answers for partner, turn in open_turns.items()}  # to the trees' questions
    return replace(joint, model=model, given=partners_answers)


def follow(side: Side, sample: Sample, *, consents: bool) -> Script[PartnerTrees]:
    """Train as a partner, which `consents` to open leaves or not.

    Raises:
        RoundFailed: this member has too many columns, or the label holder too many held-out rows.
        Malformed: the label holder breaks the protocol.
    """
    holder = side.terms.holder
    max_cuts = MAX_OPEN_CUTS if consents else MAX_CUTS
    candidates = yield from computed(candidates_of, sample, BIN_PEOPLE, max_cuts, text="preparing the columns")
    offer = Offer(run_lengths=candidates.run_lengths, consents=consents)
    yield send_message(holder, offer)
    plan = yield from receive_message(holder, Plan)
    verify_plan(plan, offer, sample, side.terms)
    yield from computed(side.before_scores)  # The last check of whether this member may take part; it raises if not.

    place = side.partners.index(side.name)
    joint_sums = yield from _sums_before_turn(side, place, plan.rows)
    session = yield from start_session(side, holder)
    targets = Targets.unknown(plan.is_logistic, plan.rows, plan.training_rows)
    inputs = Inputs(plan.sizes_with(offer), sample, candidates, targets, joint_sums, earlier_turns=place)
    grown = yield from take_turn(side, session, inputs)
    if place + 1 < len(side.partners):
        yield send_array(side.partners[place + 1], grown.joint_sums, "<u4")

    usable_columns = {question.column for question in candidates.questions}
    if plan.opens_leaves:
        questions = yield from show_turn(session, holder, grown.turn, sample)
        return PartnerTrees(None, questions, usable_columns)
    return PartnerTrees(grown.turn, distinct_questions(grown.turn), usable_columns)


def _sums_before_turn(side: Side, place: int, rows: int) -> Script[Array]:
    """Return a partner's shares of the joint sums: zeros for the first partner, and else those of the one before it."""
    if place == 0:
        return np.zeros(rows, np.uint32)
    earlier = side.partners[place - 1]
    yield from computed(lambda: None, text=f"waiting for the turn of {earlier} to end")  # only to show this text
    return (yield from receive_array(earlier, "<u4", rows))


def _announce_plan(side: Side, sample: Sample, run_lengths: tuple[int, ...]) -> Script[tuple[Plan, dict[str, Offer]]]:
    """Take each partner's offer, and send all the same plan."""
    offers = {}
    for partner in side.partners:
        offers[partner] = yield from receive_message(partner, Offer)
    plan = Plan(
        run_lengths=run_lengths,
        rows=len(sample.y),
        training_rows=sample.training.stop,
        is_logistic=sample.is_logistic,
        opens_leaves=all(offer.consents for offer in offers.values()),
    )
    for partner in side.partners:
        yield send_message(partner, plan)
    for offer in offers.values():
        verify_plan(plan, offer, sample, side.terms)
    return plan, offers


def _may_start_anew(sample: Sample, offers: dict[str, Offer], alone_people: int) -> bool:
    """Return whether the joint trees may start from a constant, and not from those that were grown alone.

    With several partners they never do: later partners would get credit for what the label holder's columns tell.
    """
    first_offer, *later_offers = offers.values()
    are_nearly_all_common = sample.people_in(sample.training) >= NEARLY_ALL * alone_people
    partner_has_questions = bool(first_offer.run_lengths)
    return are_nearly_all_common and partner_has_questions and not later_offers


def _take_turns(
    side: Side, sample: Sample, plan: Plan, offers: dict[str, Offer], candidates: Candidates, targets: Targets
) -> Script[tuple[dict[str, Grown], dict[str, OpenTurn]]]:
    """Grow trees with one partner after the other.

    Returns:
        By partner, the label holder's shares of the trees; and the opened trees, if the plan opens the leaves.
    """
    grown: dict[str, Grown] = {}
    open_turns = {}
    joint_sums = np.zeros(plan.rows, np.uint32)
    for place, (partner, offer) in enumerate(offers.items()):
        session = yield from start_session(side, partner)
        inputs = Inputs(plan.sizes_with(offer), sample, candidates, targets, joint_sums, earlier_turns=place)
        grown[partner] = yield from take_turn(side, session, inputs)
        joint_sums = grown[partner].joint_sums
        if plan.opens_leaves:
            open_turns[partner] = yield from see_turn(session, partner, grown[partner].turn, sample)
    return grown, open_turns


def _margins_around_turns(start: Array, scores: dict[str, Array]) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return by partner the held-out margins before its turn, and after it.

    `start` are the margins before all turns, [rows], and `scores` has what each turn adds to them, [1, rows].
    """
    before: dict[str, Array] = {}
    after: dict[str, Array] = {}
    margins = start
    for partner, (added,) in scores.items():
        before[partner] = margins
        margins = margins + added
        after[partner] = margins
    return before, after


def _notes_on_turns(offers: dict[str, Offer], turns: dict[str, Turn]) -> list[str]:
    notes = []
    for partner, offer in offers.items():
        if not offer.run_lengths:
            notes.append(
                f"no column of {partner} has a cut with {BIN_PEOPLE} people in training on both sides, as the limits "
                "on labels want, so it adds no tree; find more common people"
            )
        elif not turns[partner].leaves:
            notes.append(f"no trees with {partner} lowered the held-out loss, so none stay")
    if len(offers) > 1:
        notes.append(f"partners took turns, and each adds to those before it: {', '.join(offers)}")
        notes.append("what a later partner adds is approximate; to be sure, compare with a job without it")
    declining = [partner for partner, offer in offers.items() if not offer.consents]
    if 0 < len(declining) < len(offers):
        notes.append(f"the leaves stay shared, because {', '.join(declining)} gave no --consent trees")
    return notes


def _notes_on_columns(side: Side, columns: int, left_out: int) -> list[str]:
    if not left_out:
        return []
    return [
        f"joint trees have room for {columns - left_out:,} of the {columns:,} columns of {side.name}, and take those "
        "that gained most alone; they continue trees on all columns"
    ]


def _notes_on_weights(sample: Sample) -> list[str]:
    largest = float(sample.weights[sample.training].max())  # Their mean is 1.
    if largest < UNEVEN_WEIGHTS:
        return []
    return [
        f"the largest sample weight is {largest:,.0f} times the mean, and joint trees round the others at random to "
        "127ths of it; cap the weights for a finer model"
    ]
