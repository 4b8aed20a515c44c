"""Measures a model that members have trained on their different columns, and writes the notes of its report.

The *label holder*, the member with the target, does this by itself, on the held-out people whom all members have. It
compares the model on its own columns (*alone*) with the joint one (*together*), and finds what each *partner* adds.
A *margin* is a prediction before the logistic function, if the model has one.
"""

from typing import Any, NamedTuple

from p2pfl.crypto.draws import Array
from p2pfl.vertical.evaluation.interval import gain_interval
from p2pfl.vertical.evaluation.metrics import Metrics, gain, metrics_of
from p2pfl.vertical.evaluation.validation import KnownRows
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.models import Model, joint_margins
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms

VISIBLE_GAIN = 1e-4
"""The last digit that a report prints."""


class Measured(NamedTuple):
    """What the label holder learns of its models.

    Attributes:
        entries: the figures for its `Report`, by the names of that class's fields.
        notes: lines for that report.
        held_out: the rows on which they were measured, as they are kept for `p2pfl evaluate`.
    """

    entries: dict[str, Any]
    notes: list[str]
    held_out: KnownRows | None


def measure(side: Side, model: Model, joint: Joint, sample: Sample) -> Measured:
    """Measure the label holder's models on the held-out common people.

    Args:
        side: the label holder's name, its partners, and the job's terms.
        model: its trained model. `predict` uses only its own columns.
        joint: its part of the joint model, and what the training has computed for the held-out rows.
        sample: its rows of the common people.
    """
    rows = sample.held_out
    partner_scores = joint.given  # by partner, the output of its part of the model for these rows

    def metrics(predicted: Array) -> Metrics:
        return metrics_of(sample.y[rows], predicted, sample.is_logistic, sample.weights[rows])

    together = model.from_margins(joint_margins(joint.model, sample.x[:, rows], list(partner_scores.values())))
    alone = model.predict(sample.x[:, rows])
    notes = [*joint.notes, *_notes_on_metrics(side.terms), *_notes_on_card(side, model)]
    added = {}
    intervals = {}
    for partner in side.partners:
        # A partner adds the gain from a model without it to one with it. These are `alone` and `together`, unless the
        # training has supplied other margins: a refit without the partner, or the trees before and after its turn.
        without = model.from_margins(joint.without[partner]) if partner in joint.without else alone
        with_it = model.from_margins(joint.with_partner[partner]) if partner in joint.with_partner else together
        added[partner] = gain(metrics(with_it), metrics(without))
        intervals[partner] = gain_interval(sample, with_it, without, side.terms.seed)
        notes += _notes_on_interval(partner, intervals[partner])
    total_gain = gain(metrics(together), metrics(alone)) or 0
    notes += _notes_on_total_gain(side, total_gain, added)

    entries = {
        "model": side.terms.model,
        "held_out": sample.people_in(rows),
        "alone": metrics(alone),
        "together": metrics(together),
        "added": added,
        "added_interval": intervals,
        "sums": joint.sums,  # how many sums over the residuals each partner has learned in a step
    }
    held_out = KnownRows(sample.x[:, rows], partner_scores, sample.y[rows], sample.weights[rows])
    return Measured(entries, notes, held_out.to_keep())  # `to_keep` drops rows beyond a limit of size.


def _notes_on_metrics(terms: VerticalTerms) -> list[str]:
    notes = []
    if (split := terms.time_split) is not None:
        notes.append(f"out of time: trained on rows whose {split.column} is before {split.day}, measured on later ones")
    if terms.weights is not None:
        notes.append(f"the models and their metrics weigh each row by {terms.weights}")
    return notes


def _notes_on_card(side: Side, model: Model) -> list[str]:
    """Return notes on options of a scorecard that have no effect: its scale of points, and reasons by column."""
    terms = side.terms
    notes = []
    asks_for_points = (terms.points, terms.odds, terms.pdo) != (None, None, None)
    if not model.classes and asks_for_points:
        notes.append(f"{terms.target} is a number, which has no odds, so the model gives no points")
    if terms.partner_reasons:
        silent = [partner for partner in side.partners if partner not in model.named_columns]
        notes += [f"{partner} has not agreed to name its columns, so reasons name only {partner}" for partner in silent]
    return notes


def _notes_on_interval(partner: str, interval: tuple[float, float] | None) -> list[str]:
    if interval is None:
        return [f"too few held-out people differ in the target to tell what {partner} adds; raise --held-out"]
    low, high = interval
    if low <= 0 <= high:
        return [f"the interval includes 0, so these people do not show that {partner} adds anything"]
    return []


def _notes_on_total_gain(side: Side, total_gain: float, added: dict[str, float | None]) -> list[str]:
    """Return notes on the gain of the joint model over the one alone. `added` has the gain from each partner."""
    notes = []
    if len(side.partners) == 1:
        # A single partner usually accounts for the whole gain. With trees it may not: the joint training can begin
        # with new trees on the label holder's columns, which are better than those that it grew alone.
        (partner,) = side.partners
        if (added[partner] or 0) < total_gain - VISIBLE_GAIN:
            notes.append(
                f"other trees with only the columns of {side.name} beat alone too, so what "
                f"{partner} adds is measured against these"
            )
    if total_gain < 0:
        notes.append("together is worse than alone on these people; the partners' columns may not be worth it")
    return notes
