"""Hashes the values of `p2pfl.join(same=...)`. `p2pfl.node.jobs.training.script.same_values` compares them.

Two values get one digest if they have the same content: a list, a tuple and an array of the same items are equal, as
are 1 and 1.0. The order counts in a sequence, but not in a dict or a set.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.channel import MAX_SAME_KEYS


def digests_of(same: Mapping[str, Any] | None) -> dict[str, str]:
    """Return the SHA-256 of each value, by key.

    Raises:
        InvalidConfig: `same` is no dict with few texts as keys, or has a value without a content to compare.
    """
    if same is None:
        return {}
    if not isinstance(same, Mapping) or len(same) > MAX_SAME_KEYS or not all(isinstance(key, str) for key in same):
        raise InvalidConfig(
            f'p2pfl.join: same must be a dict of at most {MAX_SAME_KEYS} named values; give it as {{"classes": [...]}}'
        )
    return {key: hashlib.sha256(_canonical(value, key).encode()).hexdigest() for key, value in same.items()}


def _canonical(value: Any, key: str) -> str:
    """Return a text that equal values share, in any process."""
    if hasattr(value, "columns") or hasattr(value, "to_frame"):  # As a list, a table or a series loses its labels.
        raise _not_comparable(value, key)
    if hasattr(value, "tolist"):  # an array or a number of numpy, JAX or torch
        value = value.tolist()
    match value:
        case float() if value.is_integer():
            return str(int(value))
        case None | int() | float() | str():
            return json.dumps(value)
        case bytes():
            return f"bytes({value.hex()})"
        case Mapping():
            items = sorted(f"{_canonical(name, key)}:{_canonical(item, key)}" for name, item in value.items())
            return f"dict({','.join(items)})"
        case Sequence():
            return f"list({','.join(_canonical(item, key) for item in value)})"
        case set() | frozenset():
            return f"set({','.join(sorted(_canonical(item, key) for item in value))})"
    raise _not_comparable(value, key)


def _not_comparable(value: object, key: str) -> InvalidConfig:
    return InvalidConfig(
        f"p2pfl.join: same[{key!r}] has a {type(value).__name__}; give its content as a list or a dict, such as "
        "list(columns) or tokenizer.get_vocab()"
    )
