"""What one peer derives from the charter: who averages with whom in each round, and by which rules.

Most rules depend on which of three periods a round is in:

    first       below `all_member_rounds`, often none: all members agree on table statistics
    ordinary    from there up to `rounds`: members train, and average in their groups
    settling    from `rounds` on

On a graph, members average in stars, and `GraphEnd` says how they then arrive at one model.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.statements import MAX_GROUP
from p2pfl.core.terms import Deadlines
from p2pfl.core.terms.averaging import join_round
from p2pfl.crypto.charter.beacon import beacon_of
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.contribution import min_survivors, min_weight
from p2pfl.gossip.group.grouping import (
    cohort_size,
    cohorts,
    combines_groups,
    committee,
    groups,
    groups_of_cohorts,
    is_one_sum,
    max_star_colluders,
    stars,
    stops_together,
)
from p2pfl.gossip.group.part import ModelPart
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.round.quorum import Quorum
from p2pfl.gossip.round.rules import RoundConfig, max_colluders, min_masked
from p2pfl.gossip.round.secure_sum import MaskTerms

if TYPE_CHECKING:  # networkx is slow to load, and only fixed graphs need it.
    import networkx as nx


class GraphEnd(Enum):
    """How the members of a graph arrive at one model."""

    ONE_GROUP = auto()
    """They are one group for the last fifth of the rounds. The first of these rounds is the *join*."""
    ONE_SUM = auto()
    """The last round is one masked sum of all members, the *last sum*. If it fails, each keeps its own model."""
    SUM_OR_OPEN = auto()
    """They try the last sum, and go on as in `OPEN` if it fails."""
    OPEN = auto()
    """After training, neighbors average without masks, for up to `settle_rounds` rounds."""

    @classmethod
    def of(cls, charter: Charter) -> "GraphEnd":
        """Return the end that `averaging.join`, `last_sum` and `settle_rounds` give a charter with a graph."""
        if not charter.has_last_sum:
            return cls.OPEN
        if charter.averaging.join:
            return cls.ONE_GROUP
        return cls.SUM_OR_OPEN if charter.averaging.settle_rounds else cls.ONE_SUM


@dataclass(frozen=True)
class GroupPlan:
    """What one peer needs to know of the charter to average in groups, or in the stars of an overlay.

    Members are named by their place in the roster, from 0.

    Attributes:
        me: this peer's place.
        charter: the charter's hash.
        roster: the peer ids of all members.
        names: the names of all members, in the same order; events use them.
        beacon: the random value from which everybody draws the same groups.
        group_size: how many members a group should have.
        colluders: how many members may work together without learning or forging anything.
        min_survivors: the fewest members that a sum may have.
        parameters: length of the vector.
        rounds: the number of rounds with local training: what the charter asks for, or what the privacy budget allows.
        settle_rounds: the most rounds after training in which members try to end with one average.
        window: seconds that a round's training may take; infinite for no limit.
        deadlines: the charter's time limits.
        all_member_rounds: the number of first rounds in which all members are in one group.
        cohorts: sets of members that always stay together in a group; empty if groups are drawn from single members.
        graph: the overlay, if members average in its stars; None if they average in groups.
        min_weight: the smallest weight that a member may have in a sum, in units of 1 / WEIGHT_ONE.
        charter_rounds: the number of rounds with local training that the charter asks for; 0 if that is `rounds`.
        tail_length: how many values at the vector's end belong to one round only. These values stay as they are
            when an update is moved to a newer base.
        max_step: the largest L2 norm by which a round's local steps move the vector; 0 if nothing limits it.
        has_median: whether the charter asks for the median over all groups' averages.
        gather: seconds after which this peer starts without absent members, if that is before `deadlines.start`.
        start_timeout: seconds to wait for all before round 0, in place of `deadlines.training`.
        parts: to save bandwidth, the vector is cut into so many parts, of which each round averages one.
        draws_parts: whether these parts are random, drawn from the beacon.
        are_measured: whether members prove that their updates are not longer than `max_step`.
        norm_bound: how far an average may move this peer's model; None for no limit.
        is_audited: whether the charter asks to check sums.
        stops_together: whether training may stop early under masks. All members then need the same average in every
            round, because they read in it whether to stop.
        combines: whether members are too many for one sum, and take the mean of their groups' averages instead.
        fills_stars: whether members that are in no whole star form smaller ones; see `grouping.stars`.
        end: what follows a graph's stars; None without a graph.
        min_trained: the fewest members whose updates hide each other; 0 without masks, and under member-level DP.
        trained_only: whether adverts say who has trained, and only those members count toward `min_trained`.
        corrects_drift: whether the algorithm adds a correction to each member's vector.
        sums_losses: whether the vector has the losses and marks by which members stop early.
    """

    me: int
    charter: bytes
    roster: tuple[PeerId, ...]
    names: tuple[str, ...]
    beacon: bytes
    group_size: int
    colluders: int
    min_survivors: int
    parameters: int
    rounds: int
    settle_rounds: int
    window: float
    deadlines: Deadlines
    all_member_rounds: int = 0
    cohorts: tuple[tuple[int, ...], ...] = ()
    graph: "nx.Graph | None" = None
    min_weight: int = WEIGHT_ONE
    charter_rounds: int = 0
    tail_length: int = 0
    max_step: float = 0.0
    has_median: bool = False
    gather: float = float("inf")
    parts: int = 1
    draws_parts: bool = False
    are_measured: bool = False
    norm_bound: NormBound | None = None
    is_audited: bool = True
    stops_together: bool = False
    combines: bool = False
    start_timeout: float | None = None
    fills_stars: bool = False
    end: GraphEnd | None = None
    min_trained: int = 0
    trained_only: bool = False
    corrects_drift: bool = False
    sums_losses: bool = False

    @classmethod
    def for_peer(cls, charter: Charter, me: PeerId) -> "GroupPlan":
        """Derive the plan of `me` from the charter.

        Raises:
            InvalidConfig: the topology does not exist for this many members.
        """
        roster = charter.roster()
        names = {PeerId(member.peer_id): member.name for member in charter.members}
        averaging = charter.averaging
        size = min(averaging.group_size, len(roster))
        graph = None
        if averaging.is_graph:
            from p2pfl.gossip.overlay.topology import overlay_of  # noqa: PLC0415 - groups need no networkx

            graph = overlay_of(charter)
        tolerated = max_colluders(size) if graph is None else max_star_colluders(graph)
        colluders = min(averaging.colluders, tolerated or 0)
        beacon = beacon_of(charter)
        drawn_cohorts: tuple[tuple[int, ...], ...] = ()
        if averaging.regroup == "never":
            drawn_cohorts = cohorts(beacon, range(len(roster)), cohort_size(averaging))
        return cls(
            me=roster.index(me),
            charter=charter.hash(),
            roster=roster,
            names=tuple(names[peer] for peer in roster),
            beacon=beacon,
            group_size=len(roster) if is_one_sum(charter) else size,
            colluders=colluders,
            min_survivors=min_survivors(charter) if averaging.masks == "on" else min(colluders + 2, len(roster)),
            parameters=charter.model.parameters,
            rounds=charter.rounds,
            charter_rounds=charter.training.rounds,
            settle_rounds=charter.averaging.settle_rounds,
            window=charter.training.window or float("inf"),
            deadlines=charter.deadlines,
            all_member_rounds=charter.task.all_member_rounds,
            cohorts=drawn_cohorts,
            graph=graph,
            min_weight=min_weight(averaging),
            has_median=averaging.defense == "group-median",
            parts=averaging.random_parts or averaging.parts or 1,
            draws_parts=averaging.random_parts is not None,
            are_measured=averaging.defense == "norm-check",
            is_audited=averaging.audit == "full",
            stops_together=graph is None and stops_together(charter),  # A graph stops by its shared metrics.
            combines=combines_groups(charter),
            fills_stars=averaging.stars == "filled",
            end=None if graph is None else GraphEnd.of(charter),
            min_trained=min_masked(averaging.colluders) if charter.has_secret_updates else 0,
            trained_only=charter.counts_trained_only,
            corrects_drift=charter.training.traits.corrects_drift,
            sums_losses=charter.training.loss_patience is not None,
        )

    @property
    def checks_all(self) -> bool:
        """Whether unmasked sums and those of stars are checked, too. They are not if no member is expected to lie."""
        return self.is_audited and self.colluders > 0

    @cached_property
    def neighbors(self) -> tuple[int, ...]:
        """The members that this peer has links with: all others if any sum needs them, and else `adjacent`."""
        if self.has_last_sum:
            return tuple(other for other in range(len(self.roster)) if other != self.me)
        return self.adjacent

    @cached_property
    def adjacent(self) -> tuple[int, ...]:
        """The members that this peer keeps step with: all others, or its neighbors in the overlay."""
        return self.neighbors_of(self.me)

    @cached_property
    def diameter(self) -> int:
        """The most hops between two members."""
        import networkx as nx  # noqa: PLC0415 - groups need no networkx

        return 1 if self.graph is None else int(nx.diameter(self.graph))

    @cached_property
    def has_last_sum(self) -> bool:
        """Whether a graph's stars end with a masked sum of all members, which may be a join."""
        return self.end not in (None, GraphEnd.OPEN)

    def is_last_sum(self, round: Round) -> bool:
        """Return whether a round is the sum of all members with which a graph's job ends."""
        return self.end is not GraphEnd.ONE_GROUP and self.ends_stars(round)

    @cached_property
    def first_of_all(self) -> Round:
        """With `has_last_sum`, the first round that has all members."""
        return Round(join_round(self.rounds) if self.end is GraphEnd.ONE_GROUP else self.rounds - 1)

    @property
    def closing_round(self) -> Round:
        """The first round in which a group agrees on its result.

        A join in the last round would have no second attempt. So a *spare* round without local steps follows it,
        which members that hold the join skip.
        """
        has_spare = self.end is GraphEnd.ONE_GROUP and self.first_of_all == self.rounds - 1
        return Round(self.rounds + 1 if has_spare else self.rounds)

    def ends_stars(self, round: Round) -> bool:
        """Return whether a round is a graph's first with all members, some of which may still be in their stars."""
        return self.has_last_sum and round == self.first_of_all

    def joins(self, round: Round, released: int) -> bool:
        """Return whether a round's average would be the first of all members for a peer with that of `released`."""
        return self.has_last_sum and released < self.first_of_all <= round

    def is_group(self, round: int) -> bool:
        """Return whether a round follows the rules of groups, and not those of a graph."""
        return self.graph is None or (self.end is GraphEnd.ONE_GROUP and round > self.first_of_all)

    def has_stars(self, round: Round) -> bool:
        """Return whether members average in stars in a round, and not in groups."""
        return not self.is_group(round) and not self.ends_stars(round)

    def neighbors_of(self, place: int) -> tuple[int, ...]:
        """Return the members that are `adjacent` to the member at this place."""
        if self.graph is None:
            return tuple(other for other in range(len(self.roster)) if other != place)
        return tuple(sorted(self.graph[place]))

    def _is_ordinary(self, round: Round) -> bool:
        """Return whether a round is neither one of the first with all members, nor after training."""
        return self.all_member_rounds <= round < self.rounds

    def _is_last_with_training(self, round: Round) -> bool:
        return round == self.rounds - 1

    def training_timeout(self, round: Round) -> float:
        """Return the seconds that a round waits for members' local steps; 0 if only `deadlines.round` applies."""
        return (self.deadlines.training or 0.0) if round < self.rounds else 0.0

    def new_quorum(self) -> Quorum:
        """Return the quorum at this peer's start. Stars, and charters without `deadlines.reconnect`, ask for none."""
        has_quorum = self.graph is None and bool(self.deadlines.reconnect)
        return Quorum(len(self.roster) if has_quorum else 0, self.colluders, linked={self.me})

    @property
    def awaits_neighbors(self) -> bool:
        """Whether members average in stars, and wait for neighbors that still train."""
        return self.graph is not None and self.deadlines.training is not None

    @cached_property
    def rounds_with_steps(self) -> int:
        """In how many rounds this peer trains. Steps after its last sum would be in no model.

        Without `awaits_neighbors` it makes them all the same, or it would settle before its neighbors have trained.
        """
        rounds = self.rounds
        while self.awaits_neighbors and rounds and len(self.terms(Round(rounds - 1)).group) == 1:
            rounds -= 1
        return rounds

    def part(self, round: Round) -> ModelPart:
        """Return the part of the vector that a round averages.

        Only ordinary rounds average a part. The last of them averages the whole vector, or some updates would never be
        averaged.
        """
        if self.parts == 1 or not self._is_ordinary(round) or self._is_last_with_training(round):
            return ModelPart(self.parameters)
        return ModelPart.in_round(
            round, self.parameters, self.parts, self.tail_length, self.beacon if self.draws_parts else None
        )

    def takes_median(self, round: Round) -> bool:
        """Return whether members take the median over all groups' averages in a round."""
        return self.has_median and self._is_ordinary(round)

    def takes_mean(self, round: Round) -> bool:
        """Return whether members take the weighted mean of all groups' averages in a round, in place of one sum."""
        if not self.combines or round >= self.rounds or self.takes_median(round):
            return False
        # These are the rounds in which all members need the same average.
        return self.stops_together or round < self.all_member_rounds or self._is_last_with_training(round)

    def collects(self, round: Round) -> bool:
        """Return whether each member gets the averages of all groups in a round, for their median or their mean."""
        return self.takes_median(round) or self.takes_mean(round)

    def has_committee(self, round: Round) -> bool:
        """Return whether a round has a single group, the committee."""
        return self.combines and round >= self.rounds

    def groups(self, round: Round) -> tuple[tuple[int, ...], ...]:
        """Return the groups of a round, each with its members in ascending order.

        On an overlay, and in a round with a committee, a member may be in none.
        """
        return self._recent_groups(round)

    def stars(self, round: Round) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """Return the center and the members of each star of a round; none if members average in groups."""
        if self.graph is None or not self.has_stars(round):
            return ()
        return stars(self.beacon, round, self.graph, self.colluders, self.min_survivors if self.fills_stars else None)

    @cached_property
    def _recent_groups(self) -> Callable[[Round], tuple[tuple[int, ...], ...]]:
        """`_draw_groups` with a cache, because a draw computes a hash for every member and is needed often."""
        return lru_cache(maxsize=4)(self._draw_groups)

    def _draw_groups(self, round: Round) -> tuple[tuple[int, ...], ...]:
        if self.has_stars(round):
            return tuple(star for _, star in self.stars(round))
        places = range(len(self.roster))
        if self.has_committee(round):
            return (committee(self.beacon, round, places, self.group_size),)
        if self._wants_one_group(round):
            return groups(self.beacon, round, places, self._size_for_fewest_groups())
        if self.cohorts:
            return groups_of_cohorts(self.beacon, round, self.cohorts, self.group_size)
        return groups(self.beacon, round, places, self.group_size)

    def _size_for_fewest_groups(self) -> int:
        """Return the group size that puts all members into one group, or into few if they exceed `MAX_GROUP`."""
        if len(self.roster) <= MAX_GROUP:
            return MAX_GROUP
        return MAX_GROUP // 2  # `groups` spreads the members that are left over, which can nearly double a group.

    def _wants_one_group(self, round: Round) -> bool:
        """Return whether all members should be in one group in a round, whatever `group_size` says."""
        if self.combines:
            return False
        return self.graph is not None or not self._is_ordinary(round) or self._ends_together(round)

    def _ends_together(self, round: Round) -> bool:
        """Return whether a round is the last one with training, and has all members in one group.

        All members then have the same base when training ends. Otherwise they would have to average their bases, and a
        liar could add a false one. With medians, all have the same base anyway.
        """
        fits_one_group = len(self.roster) <= MAX_GROUP
        return not self.has_median and fits_one_group and self._is_last_with_training(round)

    def masks_in(self, round: Round, masks: MaskTerms | None) -> MaskTerms | None:
        """Return how vectors are masked in a round, given the charter's `masks`. In both, None means no masks."""
        if masks is None:
            return None
        if self._needs_whole_models(round, masks):
            return masks.for_whole_models()
        if round < self.rounds:
            return masks
        if round < self.closing_round:  # A spare join sums the stars' averages, which have had their noise.
            return masks.for_whole_models().without_noise()
        # After training, members average their bases, which are no secret and need no masks. But without
        # `checks_all` only a masked sum can be checked, so the masks then stay.
        return None if self.checks_all else masks.for_whole_models().without_noise()

    def _needs_whole_models(self, round: Round, masks: MaskTerms) -> bool:
        """Return whether a round sums whole models, even if the charter sums changes from the base."""
        if self.ends_stars(round):  # Bases differ, and adverts must not show which are equal.
            return True
        if self.takes_mean(round):  # Other groups can decode an average only if it is of whole models.
            return True
        # With `ranges`, changes are rounded to 8 bits within a range that earlier rounds have measured. The first
        # ordinary round has no range yet. After the last one, no round could make up for the rounding error.
        is_first_ordinary = round == self.all_member_rounds
        if masks.ranges and (is_first_ordinary or self._is_last_with_training(round)):
            return True
        # The statistics of the first rounds are no change from a base.
        return round < min(self.all_member_rounds, self.rounds)

    def terms(self, round: Round) -> RoundConfig:
        """Return the terms of this peer's group in a round; if it is in none, terms for a group of itself alone."""
        if not self.has_stars(round):
            for group in self.groups(round):
                if self.me in group:
                    return self._terms(round, group, center=None)
        else:
            for terms in self.all_terms(round):
                if self.me in terms.group:
                    return terms
        return self._terms(round, (self.me,), center=None)

    def all_terms(self, round: Round) -> tuple[RoundConfig, ...]:
        """Return the terms of all groups or stars of a round."""
        if not self.has_stars(round):
            return tuple(self._terms(round, group, center=None) for group in self.groups(round))
        return tuple(self._terms(round, star, center) for center, star in self.stars(round))

    def _has_corrections(self, round: Round) -> bool:
        """Return whether vectors may have corrections of drift: after the first steps, and up to a graph's join."""
        is_joined = self.graph is not None and self.is_group(round)
        return self.corrects_drift and round > self.all_member_rounds and not is_joined

    def _terms(self, round: Round, group: tuple[int, ...], center: int | None) -> RoundConfig:
        has_steps = round < self.rounds
        return RoundConfig(
            charter=self.charter,
            roster=self.roster,
            me=self.me,
            round=round,
            group=group,
            colluders=self.colluders,
            min_survivors=self.min_survivors,
            parameters=self.part(round).count,
            patience=self.deadlines.round,
            center=center,
            min_weight=self.min_weight,
            leader_seed=self.beacon,
            max_update=self.max_step if self.are_measured and self._is_ordinary(round) else 0.0,
            after_training=self.is_group(round) and round >= self.closing_round,
            checks_all=self.checks_all,
            may_stop=self.stops_together and self._is_ordinary(round),
            training_timeout=self.training_timeout(round),
            reconnect=self.deadlines.reconnect or 0.0,
            min_trained=self.min_trained if has_steps else 0,
            trained_only=self.trained_only and has_steps,
            has_corrections=self._has_corrections(round),
            # Otherwise one member that claims to train could keep the others' marks of the end out of every sum.
            must_open=self.trained_only and self.sums_losses,
        )
