"""Tells members what training on a graph costs them, before they approve: what it reveals, and who counts less."""

import math
from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms
from p2pfl.gossip.contribution import min_survivors
from p2pfl.gossip.round.quorum import Quorum

if TYPE_CHECKING:
    import networkx as nx

    from p2pfl.gossip.theory.star_sums import StarSums

RARE = 0.01
"""A smaller chance that a member is in no star gives no warning. A guess."""
FAIR_WEIGHT = 0.85
"""A member with this part of its due weight gives no warning. Smaller differences may be noise of the sample."""
MAX_NAMED = 8
"""The most members whose weights a warning gives."""
LEAK = "any member, and not only a neighbor, may closely estimate another's update, however few the rounds are"
SETTLING_LEAK = (
    "the final averaging has no secure aggregation, so a member can compute the last averages of distant members too, "
    "and estimate their updates"
)
FAILED_JOIN = "one member can make the job fail, but nothing is ever sent without secure aggregation"
FAILED_LAST_SUM = "any one member can make it fail, and a final averaging then follows"
FAILED_WITHOUT_SETTLING = "one member can make that sum fail, and members then keep different models"
REMEDIES = "against that, take one group or differential privacy"
WITH_NOISE = "this job's noise limits these estimates, and its epsilon holds all the same"


def sums_of(charter: Charter) -> "StarSums | None":
    """Return the sums of a charter or draft if all take part; None if it has no stars, or no graph yet."""
    averaging = charter.averaging
    if not averaging.is_graph or averaging.masks == "off":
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
    return star_sums(graph, averaging.colluders, min_members if averaging.stars == "filled" else None, solves=False)


def has_common_model(charter: Charter) -> bool:
    """Return whether every star has all members, so that their models are equal before they settle."""
    sums = sums_of(charter)
    return sums is not None and sums.is_one_sum


def joint_rounds(charter: Charter) -> int:
    """Return how many rounds at the end of a graph's job have all members."""
    return int(charter.has_last_sum) if charter.join_round is None else charter.rounds - charter.join_round


def settles_with_weights(charter: Charter) -> bool:
    """Return whether members of unequal weight must bring different models together, which can be very slow."""
    averaging = charter.averaging
    return averaging.is_graph and averaging.weights == "samples" and not has_common_model(charter)


def star_price(charter: Charter) -> dict[str, str]:
    """Return clauses by label: what the stars of a charter reveal, and the remedies; none if it has no stars."""
    sums = sums_of(charter)
    if sums is None:
        return {}
    clauses = {"sums": sizes_clause(sums)}
    if not sums.is_one_sum:
        clauses["leak"] = LEAK
        clauses |= {"remedy": REMEDIES} if charter.privacy is None else {"with noise": WITH_NOISE}
    averaging = charter.averaging
    if not charter.has_last_sum:
        return clauses | ({"at the end": SETTLING_LEAK} if averaging.settle_rounds and not sums.is_one_sum else {})
    clauses |= end_clauses(len(sums.shares), averaging.colluders, joint_rounds(charter), min_survivors(charter))
    if not averaging.join:
        settles = f"{FAILED_LAST_SUM}; {SETTLING_LEAK}"
        clauses["if that fails"] = settles if averaging.settle_rounds else FAILED_WITHOUT_SETTLING
    return clauses


def end_clauses(members: int, colluders: int, joint_rounds: int, min_members: int = 0) -> dict[str, str]:
    """Return clauses by label on the rounds from a graph's join on. No sum may have fewer than `min_members`."""
    rounds = "the last round" if joint_rounds == 1 else f"the last {joint_rounds} rounds"
    quorum = max(min_members, Quorum(members, colluders).needed)
    return {
        "at the end": f"all members average together in {rounds}, with secure aggregation",
        "quorum": f"there is no result unless {quorum} of the {members} members reach each other then",
        "if that fails": FAILED_JOIN,
    }


def sizes_clause(sums: "StarSums") -> str:
    """Say how small a sum can be, and how many members are in one."""
    members = len(sums.shares)
    if sums.is_one_sum:
        return f"if all {members} take part, all are in one sum in each round"
    return (
        f"if all {members} take part, the smallest sum has {len(sums.smallest)} members, and {sums.share:.0%} of the "
        "members are in a sum in a round"
    )


def graph_warnings(charter: Charter) -> Iterator[str]:
    """Yield a warning for each way in which a graph gives members less than their due weight in the result."""
    yield from starless_warnings(charter)
    if charter.has_last_sum and not charter.forwarding:
        yield "the sum of all needs all members to reach each other directly, because the charter has no forwarding"
    if settles_with_weights(charter) and not charter.has_last_sum:
        yield (
            "on a graph, a member with few examples passes on little, so a weighted job can end with different models "
            "and wrong weights; use --topology groups"
        )
    if light := sorted((weight, name) for name, weight in clipped_weights(charter).items() if weight < FAIR_WEIGHT):
        named = ", ".join(f"{name} {weight:.0%}" for weight, name in light[:MAX_NAMED])
        more = ", ..." if len(light) > MAX_NAMED else ""
        yield (
            "under member-level DP, a member that is in fewer sums counts less; beside the member in most sums, expect "
            f"these weights: {named}{more}; use --topology groups"
        )


def clipped_weights(charter: Charter) -> dict[str, float]:
    """Return each member's expected weight over the largest, under member-level DP on an irregular graph; else none.

    All that a member has kept since its last star is clipped like one update. So if updates reach `clip_norm`, a member
    counts once for each sum that it is in.
    """
    sums = sums_of(charter)
    if sums is None or charter.budget is None:
        return {}
    names = member_names(charter)
    if len({degree for _, degree in graph_of(charter.averaging, names).degree}) == 1:
        return {}
    joint = joint_rounds(charter)
    shares = [share * (charter.rounds - joint) + joint for share in sums.shares] if joint else sums.shares
    largest = max(shares)
    return {name: share / largest for name, share in zip(names, shares, strict=True)}


def starless_warnings(charter: Charter) -> tuple[str, ...]:
    """Warn if a member may be in no star in any round. Who that is shows only when all have signed."""
    sums = sums_of(charter)
    if sums is None or charter.has_last_sum:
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
