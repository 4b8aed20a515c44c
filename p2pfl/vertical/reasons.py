"""The reasons for a score: the label holder's columns, and the partners, that raise it most above the average.

An *effect* is how far one column or partner moves a row's margin from that of an average row in training. The margin
is the log odds of the predicted class, or the predicted number. A partner counts as a whole, because the label holder
has only its total. If it has agreed to more, its strongest columns follow its name: `shop: returns, late`.

If the joint trees' leaves stay secret-shared, nobody can split them by column. So the label holder's columns have their
effects in the trees that it has grown alone, and all trees with one partner are one reason: `joint trees with shop`.

`x` is the label holder's columns, [columns, rows]. `given` has each partner's scores, or its answers to the trees'
splits, [scores or answers, rows]; it is None for the model without partners. `Model.widths` says how many each gives.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.models import Model
from p2pfl.vertical.partner_scores import column_effects, columns_in_code
from p2pfl.vertical.scale import Scale
from p2pfl.vertical.scoring import ALONE, TOGETHER, Scores
from p2pfl.vertical.tree_models import SharedTrees, Trees


class Reason(NamedTuple):
    """A column of the label holder or a partner, and its effect on the margin."""

    name: str
    effect: float


def reasons_of(model: Model, x: Array, given: Mapping[str, Array] | None, count: int) -> list[tuple[Reason, ...]]:
    """Return up to `count` reasons for each row, the strongest first. `x` and `given` are as for `Model.predict`.

    With two classes, only what speaks for the predicted class is a reason. For a number, both directions count.
    """
    effects = _effects(model, x, given)
    strengths = effects if model.classes else np.abs(effects)
    strongest = np.argsort(-strengths, axis=0, kind="stable")[:count]
    names = [*model.columns, *map(model.name_of_score, model.widths)]
    reasons = []
    for row, places in enumerate(strongest.T.tolist()):
        of_row = []
        for place in places:
            if strengths[place, row] <= 0:
                break
            name = names[place]
            effect = float(effects[place, row])
            is_partner = place >= len(model.columns)
            # A partner names only columns that raise the margin.
            if given is not None and is_partner and name in model.named_columns and effect > 0:
                name = _with_named_columns(model, name, given[name][:, row])
            of_row.append(Reason(name, effect))
        reasons.append(tuple(of_row))
    return reasons


def reasons_of_scores(model: Model, x: Array, scores: Scores, count: int) -> list[tuple[Reason, ...]]:
    """Return `reasons_of` each row under the model that has scored it; none for a row without a score."""
    reasons: list[tuple[Reason, ...]] = [()] * len(scores.models)
    for name, given in ((ALONE, None), (TOGETHER, scores.given)):
        if len(rows := scores.rows_of(name)):
            for row, of_row in zip(rows.tolist(), reasons_of(model, x[:, rows], given, count), strict=True):
                reasons[row] = of_row
    return reasons


def _effects(model: Model, x: Array, given: Mapping[str, Array] | None) -> Array:
    """Return float64 [columns + partners, rows]. Without `given`, those of the model alone: [columns, rows]."""
    if given is None or model.together is None:
        return model.alone.effects(x) if isinstance(model.alone, Trees) else column_effects(model.alone, x)
    by_partner = [given[partner] for partner in model.widths]
    if isinstance(model.together, SharedTrees):
        return np.vstack([_effects(model, x, None), *model.additions(x, given).values()])
    if not isinstance(model.together, Trees):
        # A partner's inputs are centered, so its score is its effect.
        return np.vstack([column_effects(model.together, x), *(values[0] for values in by_partner)])

    # To the trees, each answer of a partner is one more column.
    effects = model.together.effects(np.concatenate([x, *by_partner], dtype=np.float32))
    starts = np.cumsum([len(x), *model.widths.values()])[:-1]
    of_columns, *of_answers = np.split(effects, starts)
    return np.vstack([of_columns, *(each.sum(0) for each in of_answers)])


def _with_named_columns(model: Model, partner: str, given: Array) -> str:
    """Return a partner's name, with the columns that raise one person's score most, as the partner has told them."""
    columns = model.named_columns[partner]
    _, code = given  # After the score comes one number that encodes the positions of these columns.
    named = ", ".join(columns[place] for place in columns_in_code(code) if place < len(columns))
    return f"{partner}: {named}" if named else partner


def reason_columns(
    reasons: Sequence[Sequence[Reason]], count: int, scale: Scale | None
) -> dict[str, Sequence[str] | Array]:
    """Return the columns `reason 1`, `effect 1`, with a scale `points lost 1`, and so on up to `count`."""
    no_reason = Reason("", np.nan)
    columns: dict[str, Sequence[str] | Array] = {}
    for rank in range(count):
        at_rank = [of_row[rank] if rank < len(of_row) else no_reason for of_row in reasons]
        effects = np.array([reason.effect for reason in at_rank])
        columns[f"reason {rank + 1}"] = [reason.name for reason in at_rank]
        columns[f"effect {rank + 1}"] = effects
        if scale is not None:
            columns[f"points lost {rank + 1}"] = scale.factor * effects
    return columns
