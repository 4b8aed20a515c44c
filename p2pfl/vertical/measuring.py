"""Measures the models of a vertical training, and notes what the figures do not say.

The *label holder*, the member with the target, does this by itself, on the held-out people whom all members have. It
compares the model on its own columns (*alone*) with the joint one (*together*), and finds what each *partner* adds.
"""

from typing import Any, NamedTuple

from p2pfl.crypto.draws import Array
from p2pfl.vertical.interval import gain_interval
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.models import Model, joint_margins
from p2pfl.vertical.report import Metrics, gain, metrics_of
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.validation import KnownRows

VISIBLE_GAIN = 1e-4
"""The last digit that a report prints."""


class Measured(NamedTuple):
    """What the label holder learns of its models.

    Attributes:
        entries: attributes of its `Report`.
        notes: lines for that report.
        held_out: the rows on which they were measured, as they are kept for `p2pfl evaluate`.
    """

    entries: dict[str, Any]
    notes: list[str]
    held_out: KnownRows | None


def measure(side: Side, model: Model, joint: Joint, sample: Sample) -> Measured:
    """Measure the label holder's models on the held-out common people."""
    rows = sample.held_out

    def metrics(predicted: Array) -> Metrics:
        return metrics_of(sample.y[rows], predicted, sample.is_logistic, sample.weights[rows])

    together = model.from_margins(joint_margins(joint.model, sample.x[:, rows], list(joint.given.values())))
    alone = model.predict(sample.x[:, rows])
    notes = [*joint.notes, *_notes_on_metrics(side.terms), *_notes_on_card(side, model)]
    added = {}
    intervals = {}
    for partner in side.partners:
        # `Joint` leaves out the margins of a model that is simply the one alone, or the joint one.
        without = model.from_margins(joint.without[partner]) if partner in joint.without else alone
        with_it = model.from_margins(joint.with_partner[partner]) if partner in joint.with_partner else together
        added[partner] = gain(metrics(with_it), metrics(without))
        intervals[partner] = gain_interval(sample, with_it, without, side.terms.seed)
        notes += _notes_on_interval(partner, intervals[partner])
    total_gain = gain(metrics(together), metrics(alone)) or 0
    if len(side.partners) == 1 and (added[side.partners[0]] or 0) < total_gain - VISIBLE_GAIN:
        notes.append(
            f"other trees with only the columns of {side.name} beat alone too, so what "
            f"{side.partners[0]} adds is measured against these"
        )
    if total_gain < 0:
        notes.append("together is worse than alone on these people; the partners' columns may not be worth it")

    entries = {
        "model": side.terms.model,
        "held_out": sample.people_in(rows),
        "alone": metrics(alone),
        "together": metrics(together),
        "added": added,
        "added_interval": intervals,
        "sums": joint.sums,
    }
    held_out = KnownRows(sample.x[:, rows], joint.given, sample.y[rows], sample.weights[rows])
    return Measured(entries, notes, held_out.to_keep())


def _notes_on_metrics(terms: VerticalTerms) -> list[str]:
    notes = []
    if (split := terms.time_split) is not None:
        notes.append(f"out of time: trained on rows whose {split.column} is before {split.day}, measured on later ones")
    if terms.weights is not None:
        notes.append(f"the models and their metrics weigh each row by {terms.weights}")
    return notes


def _notes_on_card(side: Side, model: Model) -> list[str]:
    """Return notes on what the label holder has asked of a scorecard, and does not get."""
    terms = side.terms
    notes = []
    if not model.classes and (terms.points, terms.odds, terms.pdo) != (None, None, None):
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
