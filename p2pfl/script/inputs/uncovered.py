"""The categories that a trial's sites have beyond the first site's list, and the code that would name them all."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.core.inputs import ListedBranch
from p2pfl.script.warning import some

LONGEST_CODE = 300
"""The most characters of code that a message shows."""


@dataclass
class Uncovered:
    """For each column of one encoder, the listed values and further ones. JSON can hold it; None is a missing value."""

    columns: list[str]
    values: list[list[Any]]
    is_label: bool

    @classmethod
    def of(cls, listed: ListedBranch, unlisted: Sequence[Sequence[Any]], *, is_label: bool) -> "Uncovered":
        values = []
        for feature, further in zip(listed.features, unlisted, strict=True):
            values.append([*(feature.categories or ()), *map(_plain, further)])
        return cls([feature.name for feature in listed.features], values, is_label)

    def code(self) -> str:
        lists = []
        for values in self.values:
            known = [each for each in dict.fromkeys(values) if each is not None]
            if self.is_label or not any(isinstance(each, str) for each in known):  # The order of texts may be meant.
                known.sort(key=lambda each: (isinstance(each, str), each))
            texts = [repr(each) for each in known]
            if None in values and not self.is_label:
                texts.append("float('nan')")
            lists.append(f"[{', '.join(texts)}]")
        return f"p2pfl.fit(LabelEncoder(), {lists[0]})" if self.is_label else f"categories=[{', '.join(lists)}]"


def covering_notes(of_sites: Iterable[Uncovered], folder: Path) -> list[str]:
    """Return a line for each encoder, with the argument that covers all sites. A long one is written into `folder`."""
    merged: dict[tuple[str, ...], Uncovered] = {}
    for each in of_sites:
        so_far = merged.setdefault(tuple(each.columns), Uncovered(each.columns, [[] for _ in each.columns], False))
        for values, further in zip(so_far.values, each.values, strict=True):
            values.extend(further)
    notes = []
    for number, each in enumerate(merged.values(), 1):
        code = each.code()
        if len(code) > LONGEST_CODE:
            file = folder / f"categories-{number}.txt"
            file.write_text(f"{code}\n", "utf-8")
            code = f"the argument in {file}"
        else:
            code = f"the argument {code}"
        notes.append(f"To cover all sites, give the encoder of {some([repr(name) for name in each.columns])} {code}.")
    return notes


def _plain(value: Any) -> Any:
    if isinstance(value, float) and math.isnan(value):
        return None
    return value if isinstance(value, int | float | str) else str(value)
