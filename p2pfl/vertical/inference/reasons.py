"""The reasons for a vertical model's score: the columns, and the partners, that raise it most above the average.

The *label holder* is the member that has the target and computes the score. Its *partners* have further columns.

An *effect* is how far one column or partner moves a row's margin from that of an average row in training. The margin
is the log odds of the predicted class, or the predicted number. A partner counts as a whole, because the label holder
has only its total. If it has agreed to more, its strongest columns follow its name: `shop: returns, late`.

If the joint trees' leaves stay secret-shared, nobody can split them by column. So the label holder's columns have their
effects in the trees that it has grown alone, and all trees with one partner are one reason: `joint trees with shop`.

The label holder's `Model` has one model on its own columns (`alone`) and the joint one (`together`). `x` is these
columns, [columns, rows]. `given` has what each partner has sent, [values, rows]: its score, or its answers to the
trees' splits. The number of these values is the partner's entry in `Model.widths`. Without `given`, `alone` is
explained.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inference.scoring import ALONE, TOGETHER, Scores
from p2pfl.vertical.models import Model
from p2pfl.vertical.partner_scores import column_effects, columns_in_code
from p2pfl.vertical.scale import Scale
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
    strongest = np.argsort(-strengths, axis=0, kind="stable")[:count]  # [count, rows], indices into `names`
    names = [*model.columns, *map(model.name_of_score, model.widths)]  # the columns, and then the partners

    def reason_at(index: int, row: int) -> Reason:
        name = names[index]
        effect = float(effects[index, row])
        is_partner = index >= len(model.columns)
        tells_its_columns = is_partner and name in model.named_columns
        # A partner tells only the columns that raise the margin, so they do not explain a negative effect.
        if given is not None and tells_its_columns and effect > 0:
            name = _with_named_columns(model, name, given[name][:, row])
        return Reason(name, effect)

    reasons = []
    for row, indices in enumerate(strongest.T.tolist()):
        of_row = []
        for index in indices:
            if strengths[index, row] <= 0:
                break
            of_row.append(reason_at(index, row))
        reasons.append(tuple(of_row))
    return reasons


def reasons_of_scores(model: Model, x: Array, scores: Scores, count: int) -> list[tuple[Reason, ...]]:
    """Return `reasons_of` each row under the model that has scored it; none for a row without a score."""
    reasons: list[tuple[Reason, ...]] = [()] * len(scores.models)
    for name, given in ((ALONE, None), (TOGETHER, scores.given)):
        rows = scores.rows_of(name)
        if len(rows):
            for row, of_row in zip(rows.tolist(), reasons_of(model, x[:, rows], given, count), strict=True):
                reasons[row] = of_row
    return reasons


def _effects(model: Model, x: Array, given: Mapping[str, Array] | None) -> Array:
    """Return float64 [columns + partners, rows]. Without `given`, those of the model alone: [columns, rows]."""
    together = model.together
    if given is None or together is None:
        return _effects_alone(model, x)
    if isinstance(together, SharedTrees):  # A partner's effect is all that the trees with it add to the model alone.
        return np.vstack([_effects_alone(model, x), *model.additions(x, given).values()])
    by_partner = [given[partner] for partner in model.widths]
    if isinstance(together, Trees):
        return _effects_in_trees(together, x, by_partner, list(model.widths.values()))
    # The model is linear. A partner's columns are centered, so its score, the first of its values, is its effect.
    partner_scores = [values[0] for values in by_partner]
    return np.vstack([column_effects(together, x), *partner_scores])


def _effects_alone(model: Model, x: Array) -> Array:
    return model.alone.effects(x) if isinstance(model.alone, Trees) else column_effects(model.alone, x)


def _effects_in_trees(trees: Trees, x: Array, answers: list[Array], answer_counts: list[int]) -> Array:
    """Return the effects in joint trees, [columns + partners, rows].

    The trees take the partners' answers as further columns, after those of `x`. A partner's effect is the sum of the
    effects of its answers.
    """
    effects = trees.effects(np.concatenate([x, *answers], dtype=np.float32))
    block_ends = np.cumsum([len(x), *answer_counts])  # of the block of own columns, and of each partner's answers
    of_columns, *of_partners = np.split(effects, block_ends[:-1])
    return np.vstack([of_columns, *(of_answers.sum(0) for of_answers in of_partners)])


def _with_named_columns(model: Model, partner: str, given_for_row: Array) -> str:
    """Return a partner's name, with the columns that raise one person's score most, as the partner has told them."""
    columns = model.named_columns[partner]
    _, code = given_for_row  # After the score comes one number that encodes the positions of these columns.
    named = ", ".join(columns[place] for place in columns_in_code(code) if place < len(columns))
    return f"{partner}: {named}" if named else partner


def reason_columns(
    reasons: Sequence[Sequence[Reason]], count: int, scale: Scale | None
) -> dict[str, Sequence[str] | Array]:
    """Return the reasons as the columns of a table: `reason 1`, `effect 1`, and so on up to `count`.

    A scorecard has a `scale` that converts log odds to points. It also gets the columns `points lost 1` and so on.
    """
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
