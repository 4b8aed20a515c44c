"""Tells members what secure aggregation on a graph costs them, before they approve: small sums, and rounds without."""

import math
from functools import lru_cache
from typing import TYPE_CHECKING

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms
from p2pfl.gossip.contribution import min_survivors

if TYPE_CHECKING:
    import networkx as nx

    from p2pfl.gossip.theory.star_sums import StarSums

RARE = 0.01
"""A smaller chance that a member is in no star gives no warning. A guess."""
REMEDIES = (
    "against that, take a higher averaging.colluders on a graph with enough neighbors, differential privacy, "
    "or one group"
)
WITH_NOISE = "the figures leave out this job's noise, whose epsilon holds all the same"


def sums_of(charter: Charter) -> "StarSums | None":
    """Return the sums of a charter or draft if all take part; None if it has no stars, or no graph yet."""
    averaging = charter.averaging
    if averaging.topology == "groups" or averaging.masks == "off":
        return None
    return _sums(averaging, member_names(charter), min_survivors(charter))


def member_names(charter: Charter) -> tuple[str, ...]:
    return tuple(sorted({*charter.names(), *(charter.invited or ())}))


def graph_of(averaging: AveragingTerms, names: tuple[str, ...]) -> "nx.Graph":
    """Return the fixed graph of these members. Raises `InvalidConfig` if it does not exist."""
    from p2pfl.gossip.overlay.topology import named_edges, overlay  # noqa: PLC0415 - groups need no networkx

    if averaging.topology == "edges":
        return named_edges(names, averaging.edges)
    return overlay(averaging.topology, len(names), averaging.topology_seed)


@lru_cache(maxsize=32)
def _sums(averaging: AveragingTerms, names: tuple[str, ...], min_members: int) -> "StarSums | None":
    from p2pfl.gossip.theory.star_sums import star_sums  # noqa: PLC0415

    try:
        graph = graph_of(averaging, names)
    except InvalidConfig:  # `topology_faults` reports that.
        return None
    return star_sums(graph, averaging.colluders, min_members if averaging.stars == "filled" else None)


def star_price(charter: Charter) -> list[str]:
    """Return clauses on what the stars of a charter reveal, and on the remedies; none if it has no stars."""
    sums = sums_of(charter)
    if sums is None:
        return []
    advice = [REMEDIES] if charter.privacy is None else [REMEDIES, WITH_NOISE]
    return price_clauses(sums, *advice)


def price_clauses(sums: "StarSums", *advice: str) -> list[str]:
    """Put the figures of stars into words. `advice` follows, unless all members are in one sum."""
    members = len(sums.shares)
    if len(sums.smallest) == members:
        return [f"if all {members} take part, all are in one sum in each round"]
    sizes = (
        f"if all {members} take part, the smallest sum has {len(sums.smallest)} members, and {sums.share:.0%} of the "
        "members are in a sum in a round"
    )
    return [sizes, _solved_clause(sums), *advice]


def _solved_clause(sums: "StarSums") -> str:
    if not sums.examined_rounds:
        return "for so many members, the rounds until a constant update is solved are not computed"
    if sums.solved_earliest is None:
        return f"in sample draws, no constant update was solved within {sums.examined_rounds} rounds"
    usual = f"more than {sums.examined_rounds}" if sums.solved_after is None else f"about {sums.solved_after}"
    return (
        f"from its own averages, one member can solve for another's constant update after {usual} rounds, and in the "
        f"worst sample draw after {sums.solved_earliest}"
    )


def starless_warnings(charter: Charter) -> tuple[str, ...]:
    """Warn if a member may be in no star in any round. Who that is shows only when all have signed."""
    sums = sums_of(charter)
    if sums is None:
        return ()
    names = member_names(charter)
    # A member has a sum at least if a center beside it is drawn first, also if that never happened in the sample.
    misses = [1 - max(share, 1 / len(names)) for share in sums.shares]
    rounds = max(0, charter.rounds - charter.task.all_member_rounds)
    chance = min(1.0, sum(miss**rounds for miss in misses))
    if chance < RARE or not any(misses):
        return ()
    enough = charter.task.all_member_rounds + math.ceil(math.log(RARE / len(names), max(misses)))
    warning = (
        f"with a chance of up to {chance:.0%}, a member is in no star in any round, and its data is not in the model"
    )
    if max(misses) - min(misses) > 0.2:  # Smaller differences may be noise of the sample.
        warning += f"; that is most likely for {names[misses.index(max(misses))]}"
    return (f"{warning}; train for {enough} rounds or more, or use groups",)
