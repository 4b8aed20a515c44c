"""Finds the objects whose states were stored before a restart in a `keep` that may have grown since."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig


class Label(NamedTuple):
    """An object's class, and the names that tell it from others of that class, such as a dict's keys."""

    kind: str
    names: Collection[str]


def places_in_keep(stored: Sequence[Label], present: Sequence[Label]) -> list[int]:
    """Return the present index of each stored object. Objects of one class must have kept their order.

    If there are more of a class now, the one with the most names in common gets the state, or else the first.

    Raises:
        InvalidConfig: a stored object is missing.
    """
    places = []
    last_of_kind: dict[str, int] = {}
    for index, (kind, names) in enumerate(stored):
        free = [place for place in range(last_of_kind.get(kind, -1) + 1, len(present)) if present[place].kind == kind]
        spare = len(free) - sum(each.kind == kind for each in stored[index:])
        if spare < 0:
            before, now = (", ".join(each.kind for each in labels) for labels in (stored, present))
            raise InvalidConfig(
                f"p2pfl.join: keep had [{before}] before the restart, and has [{now}] now; give the same objects in "
                "the same order, and new ones after them"
            )
        # An empty dict may be the stored one, which the loop has filled. One with other keys is less likely.
        likeness = [
            (len(set(names) & set(present[place].names)), bool(names) and not present[place].names)
            for place in free[: spare + 1]
        ]
        last_of_kind[kind] = free[likeness.index(max(likeness))]
        places.append(last_of_kind[kind])
    return places


def places_of_unlisted(stored: Sequence[Label], present: Sequence[Label], taken: Collection[int]) -> list[int | None]:
    """Return the present index of each stored optimizer or scheduler that p2pfl has found; None if it is gone."""
    places: list[int | None] = []
    for kind, names in stored:
        free = [place for place, each in enumerate(present) if each.kind == kind and place not in (*taken, *places)]
        in_common = {place: len(set(names) & set(present[place].names)) for place in free}
        alike = [place for place in free if in_common[place] or not names]
        places.append(max(alike, key=in_common.__getitem__, default=None))
    return places
