"""The format in which a torch script's kept state is stored, and the one step that brings an older state to it."""

from collections.abc import Sequence
from typing import Any

from p2pfl.core.errors import InvalidConfig

FORMAT = 2
"""States of the releases up to 0.10.0 have no `format`. Each release has added keys."""
OF_EACH_OBJECT = ("kinds", "states", "groups", "rates", "names", "modes", "late", "lasting")
"""The keys whose values have an entry for each object. The first `listed` are those that the script has in `keep`."""
_TRAINER_COUNT = "Progress"


def in_current_format(kept: dict[str, Any], present_kinds: Sequence[str]) -> dict[str, Any]:
    """Return a decoded state with all keys of `FORMAT`. `present_kinds` are the classes of the objects now in `keep`.

    Raises:
        InvalidConfig: a later release has stored the state.
    """
    if kept.get("format", 0) > FORMAT:
        raise InvalidConfig("p2pfl.join: a later release has stored the states of the objects in keep; upgrade p2pfl")
    kinds = kept["kinds"]
    has_count = kinds[:1] == [_TRAINER_COUNT] and kinds.count(_TRAINER_COUNT) > present_kinds.count(_TRAINER_COUNT)
    # Up to 0.5.0, a trainer's count was the first of the objects.
    if has_count and "format" not in kept and not kept.get("progress"):
        progress = kept["states"][0]
        kept = {key: of_objects[1:] for key, of_objects in kept.items()} | {"progress": progress}
    count = len(kept["kinds"])
    of_each_object = {key: [()] * count for key in ("groups", "rates", "names", "lasting")} | {"modes": [None] * count}
    of_unlisted = {"late": [False] * count, "listed": count, "unstored": []}
    return (
        of_unlisted
        | {"format": FORMAT, "dtypes": None, "devices": None, "held": [], "counters": {}, "progress": {}}
        | of_each_object
        | kept
    )
