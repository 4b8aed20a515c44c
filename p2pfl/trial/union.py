"""Unites the values that a trial's sites have collected for `p2pfl.union` and the encoders of `p2pfl.fit`."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.script.inputs.listing import DISJOINT
from p2pfl.script.inputs.own_lists import composed, shown
from p2pfl.script.stops import error_for
from p2pfl.script.warning import Mistake

_DISJOINT = Mistake(
    DISJOINT,
    "the sites' labels have nothing in common: {one} has {own}, and {other} has {others}",
    "map them to the same labels in the script",
    "p2pfl",
)


@dataclass
class Collected:
    """What one copy has reported of its lists.

    Attributes:
        lists: the values that it contributes.
        labels: the names of the lists that are labels.
        rare: each value that it needs but withholds, with the mistake unless another site contributes that value.
    """

    lists: Lists = field(default_factory=dict)
    labels: set[str] = field(default_factory=set)
    rare: list[tuple[Lists, Mistake]] = field(default_factory=list)

    def note(self, event: Mapping[str, Any]) -> None:
        for name, values in event["lists"].items():  # Equal steps on equal columns share one list.
            self.lists[name] = list(dict.fromkeys([*self.lists.get(name, ()), *values]))
        self.labels.update(event["labels"])
        self.rare += [(lists, Mistake(**mistake)) for lists, mistake in event["rare"]]


def united(sites: Mapping[str, Collected], further: Lists) -> Lists:
    """Return the union of each of the sites' lists, with its `further` values.

    Raises:
        InvalidConfig: one site has texts where another has numbers.
    """
    holders = {site: each.lists for site, each in sites.items()} | {"the survey": further}
    union: Lists = {}
    for name in dict.fromkeys(name for each in sites.values() for name in each.lists):
        values = {holder: lists[name] for holder, lists in holders.items() if lists.get(name)}
        by_type = {isinstance(value, str): holder for holder, each in values.items() for value in each}
        if len(by_type) > 1:
            texts, numbers = by_type[True], by_type[False]
            raise InvalidConfig(
                f"the sites' values of {name!r} have nothing in common: {texts} has {shown(values[texts])}, and "
                f"{numbers} has {shown(values[numbers])}; map them to the same texts, or to the same numbers"
            )
        union[name] = sorted(set().union(*values.values()))
    return union


def verify_suffices(union: Lists, sites: Mapping[str, Collected]) -> None:
    """Raise `ScriptStopped` if a site needs a value that nobody contributes, or the sites' labels do not meet."""
    listed = {name: set(values) for name, values in union.items()}
    for site, each in sites.items():
        for lists, mistake in each.rare:
            if not all(listed[name].issuperset(values) for name, values in lists.items()):
                raise error_for(Mistake(mistake.kind, f"at {site}, {mistake.problem}", mistake.advice, mistake.caller))
    for name in sorted({name for each in sites.values() for name in each.labels}):
        labels = {site: set(map(composed, each.lists[name])) for site, each in sites.items() if each.lists.get(name)}
        _verify_connected(labels)


def _verify_connected(labels: Mapping[str, set[Any]]) -> None:
    """Refuse sites that fall into groups without a common label, as with Yes and No beside Y and N."""
    if not labels:
        return
    first, *apart = labels
    reached = set(labels[first])
    while joined := [site for site in apart if labels[site] & reached]:
        reached.update(*(labels[site] for site in joined))
        apart = [site for site in apart if site not in joined]
    if apart:
        own, others = shown(labels[first]), shown(labels[apart[0]])
        raise error_for(_DISJOINT.format(one=first, own=own, other=apart[0], others=others))
