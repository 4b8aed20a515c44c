"""`p2pfl.partition`: a peer's part of a dataset in a local trial, and all of it anywhere else."""

import hashlib
from dataclasses import dataclass
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.partition import Indices, dirichlet, iid
from p2pfl.script.role import Role, own_role
from p2pfl.script.trial.datasets import beginning_of_sequence, classes_of, length_of, select
from p2pfl.script.warning import Mistake, warn
from p2pfl.script.workers import note_call

DEFAULT_ALPHA = 0.5
"""As in `p2pfl demo`."""

_parts_by_length: dict[int, _Parts] = {}
"""Datasets of one length are split alike, so that inputs and targets from separate calls stay paired."""
_returned_lengths: set[int] = set()


@dataclass
class _Parts:
    """How the datasets of one length are split.

    Attributes:
        own: the positions of this copy's examples; a range for a consecutive block.
        sequence: the beginning of the only dataset so far, if that may be a sequence whose order matters.
    """

    own: Indices | range
    sequence: str | None


def partition(dataset: Any, *, labels: Any = None, shuffle: bool | None = None) -> Any:
    """Return this peer's part of the training data in a trial of `p2pfl run`. Anywhere else, return `dataset` itself.

    The parts are disjoint and of equal size. With labels, their class proportions are drawn from a Dirichlet
    distribution with `--alpha`; without, they are random. No global random generator is used. Keep test data whole.
    With `--sites`, each peer has loaded its own data, and gets all of it.

    Args:
        dataset: a map-style dataset of torch, whose part is a `Subset` with its attributes; or one of Hugging Face, a
            list, an array, a DataFrame or a tuple such as `(inputs, targets)`, whose part has the same type.
        labels: each example's class, [examples], or a column's name. By default: `.targets` or `.labels`, the column
            `label` or `labels`, or the whole-numbered targets of a `TensorDataset`, a tuple, or a list of pairs,
            such as `.samples`. A wrapper has those of its `.dataset` or `.reader`.
        shuffle: False cuts consecutive blocks, for text and time series; it also takes a string. True draws single
            examples. So does None, but a trial then warns of a lone one-dimensional array, which may be a sequence.

    Raises:
        InvalidConfig: in a trial, the dataset is a stream or too small, `--alpha` finds no labels, `shuffle=False`
            comes with labels or `--alpha`, or only some datasets of one length are shuffled.
    """
    role = own_role()
    in_blocks = shuffle is not None and not shuffle
    count = len(dataset) if in_blocks and isinstance(dataset, str) else length_of(dataset)
    if role is None or role.site:
        _returned_lengths.add(count or 0)
        return dataset
    note_call()
    if count is None:
        raise InvalidConfig(
            f"p2pfl.partition cannot split this {type(dataset).__name__}; give it a dataset with a "
            "length, a list, or arrays of one length, and make the loader or stream from the result"
        )
    if in_blocks and (labels is not None or role.alpha is not None):
        raise InvalidConfig(
            "p2pfl.partition: shuffle=False cuts blocks, whatever the labels; leave out labels= and --alpha"
        )
    sequence = beginning_of_sequence(dataset) if shuffle is None and labels is None else None
    if count not in _parts_by_length:
        own = _block(role, count) if in_blocks else _split(role, classes_of(dataset, labels, count), count)[role.index]
        _parts_by_length[count] = _Parts(own, sequence)
        role.tell("scrambled", count=count, is_sequence=sequence is not None)
    parts = _parts_by_length[count]
    if in_blocks != isinstance(parts.own, range):
        raise InvalidConfig(
            f"p2pfl.partition got datasets of {count} examples with and without shuffle=False, so their parts would "
            "not match; give all of them the same shuffle="
        )
    if parts.sequence not in (None, sequence):  # It is one column of several, such as the targets.
        parts.sequence = None
        role.tell("scrambled", count=count, is_sequence=False)
    if role.mode == "centralized":
        _returned_lengths.add(count)
        return dataset
    _returned_lengths.add(len(parts.own))
    return select(dataset, parts.own if isinstance(parts.own, range) else parts.own.tolist())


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


def _block(role: Role, count: int) -> range:
    """Return this copy's consecutive block, and report the split."""
    if count < role.peers:
        raise InvalidConfig(f"p2pfl.partition: {count} examples are not enough for {role.peers} peers; give it more")
    role.tell("partitioned", count=count, alpha=None, digest="", in_blocks=True)
    return range(count * role.index // role.peers, count * (role.index + 1) // role.peers)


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
