"""What the label holder, the member with the target, has at the end of a vertical training.

A regression (`linear/regression.py`) and trees (`joint_trees/`) both end with a `Joint`. `evaluation/measuring.py`
compares its predictions for the held-out rows with those of the model that the label holder has trained *alone*, on its
own columns. A *margin* is a prediction before the logistic function, if there is one.
"""

from dataclasses import dataclass, field

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import (
    Linear,
)
from p2pfl.vertical.tree_models import SharedTrees, Trees


@dataclass(frozen=True)
class Joint:
    """What the label holder has after training.

    Attributes:
        model: its part of the joint model.
        given: each partner's `Part.of` for the held-out rows.
        without: for each partner the margins of these rows by a model without it; empty if that model is `alone`.
        sums: how many sums each partner got in each step; None for trees.
        notes: lines for the label holder.
        with_partner: like `without`, by a model with the partner; empty if that is the joint one. Trees compare the
            models before and after a partner's turn.
        kept_trees: how many trees each partner's turn has kept.
        starts_anew: whether these start from a constant, and do not continue those that were grown alone.
    """

    model: Linear | Trees | SharedTrees
    given: dict[str, Array]
    without: dict[str, Array]
    sums: dict[str, int] | None = None
    notes: tuple[str, ...] = ()
    with_partner: dict[str, Array] = field(default_factory=dict)
    kept_trees: dict[str, int] = field(default_factory=dict)
    starts_anew: bool = False
