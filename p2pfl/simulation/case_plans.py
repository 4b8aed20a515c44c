"""Turns the settings of a simulated run, a `Case`, into what real peers would have: a charter, and plans.

The *charter* is the agreement under which members train. From it each peer derives its *plan*: with whom it averages
in each round, and by which rules. Peers average in random groups, or in *stars* on a fixed graph, the *overlay*. A
peer's *place* is its index among the members. `standard.py` builds the peers from these plans.
"""

from dataclasses import replace
from functools import lru_cache
from typing import Any, Literal, NamedTuple, get_args

from p2pfl.core.charter import Charter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import PROTECTION, AveragingTerms, Deadlines, ModelTerms, PrivacyTerms, TaskTerms, TrainingTerms
from p2pfl.gossip.contribution import weight_for
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.simulation.case import LOCAL_STEPS, Case
from p2pfl.simulation.generations import TERMS, Term, is_up_to

_EPSILON = 70.0
"""A privacy budget that a few rounds do not spend."""


class Plans(NamedTuple):
    """What the peers derive from a case's charter, each by place.

    Attributes:
        rounds: the plans of the rounds in groups or stars.
        settling: the plans of the gossip that follows the training on an overlay; none in groups.
        weights: in averages, in units of 1 / WEIGHT_ONE.
    """

    rounds: tuple[GroupPlan, ...]
    settling: tuple[Plan, ...]
    weights: tuple[int, ...]


def plans_of(case: Case) -> Plans:
    """Return the peers' plans and weights.

    Raises:
        InvalidConfig: there is no such topology, or it needs masks.
    """
    known = get_args(AveragingTerms.model_fields["topology"].annotation)
    if case.topology not in known:
        raise InvalidConfig(f"no topology is named {case.topology}; there are {', '.join(known)}")
    if case.topology != "groups" and not case.masked:
        raise InvalidConfig(f"the topology {case.topology} averages in stars, which need masks; drop --no-masks")
    if case.halved and (case.bits != 32 or case.noise or not case.masked):
        raise InvalidConfig("--halved does not go with --bits, --noise or --no-masks; drop one of them")
    if case.noise and (case.weighted or not case.masked or not case.clip_norm):
        raise InvalidConfig("noise needs masks, equal weights and a clip_norm")
    # Plans do not depend on these fields. With fixed values, all seeds share one entry of the cache.
    return _plans(replace(case, seed=0, faults=None, bits=32, says=""))


@lru_cache(maxsize=8)
def _plans(case: Case) -> Plans:
    charter = charter_of(case)
    settling = () if case.topology == "groups" else tuple(Plan.for_peer(charter, peer) for peer in charter.roster())
    # The peers are taken to have 1, 2, ..., n examples.
    weights = tuple(weight_for(charter.averaging, examples) for examples in range(1, case.peers + 1))
    plans = (GroupPlan.for_peer(charter, peer) for peer in charter.roster())
    limit = NormBound.of(charter, case.clip_norm, case.words)
    changed = (
        replace(plan, max_step=case.clip_norm, has_median=case.median, are_measured=case.measured, norm_bound=limit)
        for plan in plans
    )
    return Plans(tuple(changed), settling, weights)


def _has(case: Case, term: Term) -> bool:
    """Return whether a term is of the case's generation, or is one that the case adds to an older generation."""
    if is_up_to(term.release, case.release):
        return True
    if is_up_to(term.release, "0.5.0"):
        return case.waits or case.reconnect or case.last_sum or case.mix in ("unequal", "pauses")
    added = {
        "deadlines.training": case.reconnect,
        "deadlines.reconnect": case.reconnect,
        "averaging.last_sum": case.last_sum,
    }
    return term.release == "0.6.0" and added.get(term.key, False)


def charter_of(case: Case) -> Charter:
    """Return the charter of a simulated consortium, without salts and signatures."""
    masks: Literal["on", "off"] = "on" if case.masked else "off"
    topology: Any = case.topology
    digits = len(str(case.peers - 1))  # Leading zeros make the names sort by place.
    members = tuple(
        Member(name=f"m{place:0{digits}}", peer_id=f"peer-{place}", addresses=("/memory",))
        for place in range(case.peers)
    )
    charter = Charter(
        name="simulated",
        task=TaskTerms(source="digits", sha256="0" * 64),
        model=ModelTerms(file="m.safetensors", sha256="0" * 64, parameters=case.words),
        training=TrainingTerms(
            rounds=case.rounds, local_steps=LOCAL_STEPS, window=2.0, clip_norm=case.clip_norm,
            patience=case.rounds if case.together else None,  # With patience, all members need the same average.
        ),
        averaging=AveragingTerms(
            topology=topology,
            masks=masks,
            halved=case.halved,
            group_size=case.group,
            settle_rounds=10 if topology == "groups" else 100,
            weights="samples" if case.weighted else "equal",
            samples_max=case.peers if case.weighted else None,
            protection=PROTECTION,
        ),
        deadlines=Deadlines() if case.only_pauses else Deadlines(start=10.0, round=8.0, heartbeat=2.0, silence=6.0),
        privacy=PrivacyTerms(noise=case.noise, epsilon=_EPSILON) if case.noise else None,
        members=members,
    )  # fmt: skip
    for term in TERMS:
        if _has(case, term):
            charter = term.added_to(charter)
    if case.only_pauses:
        unscaled = {"training": 7200.0, "reconnect": 90.0 if charter.deadlines.reconnect else None}
        charter = charter.model_copy(update={"deadlines": charter.deadlines.model_copy(update=unscaled)})
    return charter.grown() if case.combined else charter  # `grown` adds the settings for large consortia.
