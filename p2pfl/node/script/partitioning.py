"""`p2pfl.partition`: a peer's part of a dataset in a local trial, and all of it anywhere else."""

import hashlib
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.partition import Indices, dirichlet, iid
from p2pfl.node.script.role import Role, own_role
from p2pfl.node.script.trial.datasets import classes_of, length_of, select
from p2pfl.node.script.warning import Mistake, warn

DEFAULT_ALPHA = 0.5
"""As in `p2pfl demo`."""

_parts_by_length: dict[int, list[Indices]] = {}
"""Datasets of one length are split alike, so that inputs and targets from separate calls stay paired."""
_returned_lengths: set[int] = set()


def partition(dataset: Any, *, labels: Any = None) -> Any:
    """Return this peer's part of the training data in a trial of `p2pfl run`. Anywhere else, return `dataset` itself.

    The parts are disjoint and of equal size. With labels, their class proportions are drawn from a Dirichlet
    distribution with `--alpha`; without, they are random. No global random generator is used. Keep test data whole.
    With `--sites`, each peer has loaded its own data, and gets all of it.

    Args:
        dataset: a map-style dataset of torch, whose part is a `Subset` with its attributes; or one of Hugging Face, a
            list, an array, a DataFrame or a tuple such as `(inputs, targets)`, whose part has the same type.
        labels: each example's class, [examples], or a column's name. By default: `.targets` or `.labels`, the column
            `label` or `labels`, or the whole-numbered targets of a `TensorDataset`, a tuple, or a list of pairs.

    Raises:
        InvalidConfig: in a trial, the dataset is a stream or too small, or `--alpha` finds no labels.
    """
    role = own_role()
    count = length_of(dataset)
    if role is None or role.site:
        _returned_lengths.add(count or 0)
        return dataset
    if count is None:
        raise InvalidConfig(
            f"p2pfl.partition cannot split this {type(dataset).__name__}; give it a dataset with a "
            "length, a list, or arrays of one length, and make the loader or stream from the result"
        )
    if count not in _parts_by_length:
        _parts_by_length[count] = _split(role, classes_of(dataset, labels, count), count)
    if role.mode == "centralized":
        _returned_lengths.add(count)
        return dataset
    own = _parts_by_length[count][role.index]
    _returned_lengths.add(len(own))
    return select(dataset, own.tolist())


def partitioned_examples() -> int | None:
    """Return the length of the largest dataset that `partition` has returned; None if there is none."""
    return max(_returned_lengths, default=0) or None


def warn_of_several_lengths() -> None:
    """Warn if `partitioned_examples` is a guess, because the script may train on one dataset or on all."""
    if len(_returned_lengths) > 1:
        warn(
            Mistake(
                "several-datasets",
                f"partition has returned several datasets, and only the largest, with {partitioned_examples()} "
                "examples, counts for this member's weight",
                "give p2pfl.join or the callback examples=",
                caller="p2pfl",
            )
        )


def _split(role: Role, classes: Indices | None, count: int) -> list[Indices]:
    """Return the indices of all parts, and report the split."""
    if classes is None:
        if role.alpha is not None:
            raise InvalidConfig(
                "--alpha needs each example's class, and p2pfl.partition finds none; "
                "write p2pfl.partition(dataset, labels=...), or leave --alpha out for random parts"
            )
        role.tell("partitioned", count=count, alpha=None, digest="")
        return iid(count, role.peers, role.seed)
    alpha = DEFAULT_ALPHA if role.alpha is None else role.alpha
    role.tell("partitioned", count=count, alpha=alpha, digest=hashlib.sha256(classes.tobytes()).hexdigest())
    return dirichlet(classes, role.peers, alpha, role.seed)
