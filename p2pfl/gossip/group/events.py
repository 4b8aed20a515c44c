"""Builds the trace events and error texts of a peer that averages in groups. No function changes any state."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from p2pfl.core.errors import RoundFailed
from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.core.text import round_text
from p2pfl.core.trace import TOO_FEW_TRAINED, IdleNote, Note, RoundEnded, SuspensionNote, Waiting, WarningNote
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.membership import Standing
from p2pfl.gossip.round.blame.conviction import Conviction
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.vectors import squared_distance

UNKNOWN_MEMBER = "a member"
"""What a note calls a possible liar whom this peer cannot name."""
LAST_SUM_ADVICE = "check forwarding with p2pfl doctor"
UNCONFIRMED = "too few members were left to confirm the last model, so others may have another; compare the results"
"""The warning of a peer that has the last average of the training, but no final one."""


def round_ended(
    plan: GroupPlan,
    session: AggregationRound,
    training: LocalTraining,
    standing: Mapping[int, Standing],
    seconds: float,
) -> RoundEnded:
    """Return the record of a round.

    Args:
        plan: this peer's plan.
        session: the round's session, which has ended.
        training: the local steps that ended in the round.
        standing: how each other member appears to this peer, such as "late" or "unreachable".
        seconds: how long the round took.
    """
    names = plan.names
    me = plan.me
    round_number = session.terms.round
    leader = session.findings.leader()
    totals = session.output.totals
    heard = tuple(names[who] for who in session.survivors or () if who != me)
    absence_reasons = {names[who]: f"{why}; {standing[who]}" for who, why in session.absent().items() if who != me}
    reason = _why_alone(plan, round_number) if len(session.terms.group) <= 1 else ""
    cover = session.cover
    return RoundEnded(
        round=round_number,
        seconds=round(seconds, 6),
        heard=heard,
        absent=absence_reasons,
        loss=training.loss,
        spread=0.0,
        settling=round_number >= plan.rounds,
        outcome=str(session.outcome),
        enrolled=tuple(names[who] for who in session.enrolled),
        attempt=session.attempt,
        leader="" if leader is None else names[leader],
        evidence="" if session.id == NO_SESSION else session.id.hex(),
        steps=training.steps,
        reason=TOO_FEW_TRAINED if session.is_closed else reason,
        group_loss=None if totals is None else totals.loss,
        group_steps=None if totals is None else totals.steps,
        weight=0.0 if totals is None else totals.weight / WEIGHT_ONE,
        clipped=session.clipped,
        audit=session.findings.audit,
        halved=session.is_halved,
        idle=tuple(names[who] for who in sorted(cover.idle)),
        held_back=tuple(names[who] for who in sorted(cover.exposed - cover.idle)),
    )


def distance_to_average(session: AggregationRound, own_moments: Vector | None) -> float | None:
    """Return `Output.distance` without Adam's shared moments, in which honest members are far apart."""
    distance = session.output.distance
    if not distance or own_moments is None or (average := session.output.average()) is None:
        return distance
    of_moments = squared_distance(own_moments, average[-len(own_moments) :]) / len(average)
    return math.sqrt(max(0.0, distance**2 - of_moments))


def _why_alone(plan: GroupPlan, round: Round) -> str:
    """Return why this peer has no group in a round; empty if the plan gives no reason."""
    if plan.has_stars(round):
        return "in no star this round"
    return "a committee settles the last average" if plan.has_committee(round) else ""


def with_mean(plan: GroupPlan, ended: RoundEnded, members: Sequence[int], weight: int) -> RoundEnded:
    """Return a round's record, corrected for an average that is the mean over several groups.

    `members` are all who are in that mean, and `weight` is their total weight, in units of 1 / WEIGHT_ONE.
    """
    return replace(ended, heard=tuple(plan.names[who] for who in members if who != plan.me), weight=weight / WEIGHT_ONE)


def refutations(plan: GroupPlan, session: AggregationRound) -> list[Note]:
    """Return a note for each signed sum that this peer did not accept when it checked the session's sums.

    Vectors are summed in chunks, and the member that sums a chunk signs the result. The `verdict` says how the check
    ended. If others confirmed a sum that this peer has refuted, the fault is in the checksums that the check used.
    """
    notes = []
    confirmations = {
        CheckResult.AGREED: "; another member got the same sum",
        CheckResult.SETTLED: "; the others checked and adopted it",
    }
    for chunk, refuted, verdict in session.findings.refutations:
        finding = "could not be checked" if refuted.is_unchecked else "was refuted"
        text = f"the sum of chunk {chunk} that {plan.names[refuted.signer]} signed {finding}: {refuted.why}"
        if verdict in confirmations:
            text += confirmations[verdict]
            if not refuted.is_unchecked:
                text += f", so {UNKNOWN_MEMBER} signed wrong checksums"
        notes.append(Note(f"{round_text(session.terms.round)}: {text}"))
    return notes


def why(conviction: Conviction) -> str:
    """Return why a member is excluded, as the rest of a sentence that begins with its name."""
    whose = "the signatures of several members" if conviction.needs_witnesses else "its own signatures"
    return f"{conviction.lie} in {round_text(conviction.round)}, which {whose} prove"


def suspended_for_losses(round: Round, name: str, sums: int) -> Note:
    """Return a note that a member is suspended, because several sums that depended on it were lost."""
    return SuspensionNote(
        f"{round_text(round)}: again a sum was lost that depended on {name}, so this peer suspends it for the next "
        f"{sums} sums; if this goes on, ask its operator to run p2pfl doctor",
        (name,),
    )


def own_lie(conviction: Conviction) -> str:
    """Return why this peer cannot go on: the others have proof that it lied."""
    return (
        f"the other members have excluded this peer: it {why(conviction)}; make sure that it runs the released program "
        "on sound hardware, and agree with the others on a new charter"
    )


def waits(plan: GroupPlan, session: AggregationRound, expected: frozenset[int]) -> Waiting:
    """Return the event that a round waits, because too few members take part for a sum.

    Args:
        plan: this peer's plan.
        session: the round's session.
        expected: the members who seem to be running, so that this peer expects them to take part.
    """
    quorum = session.terms.quorum
    if quorum.is_cut_off:
        return waits_for(plan, session.terms.round, quorum.unlinked, quorum.needed)
    absent = [who for who in session.absent() if who != plan.me]
    if session.advert_wait is not None:
        absent = [who for who in absent if not session.took_part(who) or who not in session.linked]
    # A running member may be absent only because it waits, too. So it is named only if all absent members are running.
    # On a graph, this peer cannot tell whether a member runs that is not its neighbor.
    neighbors = frozenset(plan.neighbors)
    not_running = [who for who in absent if who in neighbors and who not in expected]
    has_all_members = len(session.terms.group) == len(plan.roster)
    return waits_for(plan, session.terms.round, not_running or absent, quorum.needed if has_all_members else 0)


def waits_for_training(plan: GroupPlan, round: Round, members: Collection[int], seconds: float) -> Waiting:
    """Return the event that a round waits for the local steps of these members, for at most so many more seconds."""
    names = tuple(plan.names[who] for who in sorted(members))
    return Waiting(round, names, plan.min_survivors, seconds, training=True)


def waits_for(plan: GroupPlan, round: Round, absent: Sequence[int], quorum: int = 0) -> Waiting:
    """Return the event that a round waits for these members, to have enough for a sum and for the `quorum`."""
    needed = max(plan.min_survivors, quorum)
    return Waiting(round, tuple(plan.names[who] for who in absent), needed, plan.deadlines.absent or 0.0)


def given_up(waiting: Waiting, *, is_last_sum: bool = False) -> RoundFailed:
    """Return why this peer ends after it waited for members in vain."""
    missing = ", ".join(waiting.missing)
    advice = f"; if they do, {LAST_SUM_ADVICE}"
    return RoundFailed(
        f"{round_text(waiting.round)}: {missing} did not come back within {waiting.seconds:g} s, and a sum needs "
        f"{waiting.needed} members; start this peer again when they run{advice if is_last_sum else ''}"
    )


def suspended_for_standstill(round: Round, name: str, rounds: int) -> Note:
    """Return a note that a member is suspended, because rounds kept failing until a sum was made without it."""
    return SuspensionNote(
        f"{round_text(round)}: after several failed rounds there was a sum without {name}, so it is suspended for "
        f"{rounds} more; that may be chance, but if it happens again, check that member's links and program",
        (name,),
    )


def unready(round: Round, name: str, rounds: int, *, is_star: bool) -> Note:
    """Return a note that a member, or its star, is suspended, because it kept several sessions from beginning."""
    whom = f"the star of {name}" if is_star else name
    return SuspensionNote(
        f"{round_text(round)}: {whom} did not get ready for several sessions, so this peer suspends it the next "
        f"{rounds} times; that may be chance, but if it happens again, check the links and the program there",
        (name,),
    )


def too_few_trained(plan: GroupPlan, terms: RoundConfig, idle: Collection[int]) -> Note:
    """Return a warning that a sum has had no updates, because these members were idle."""
    names = ", ".join(plan.names[who] for who in sorted(idle))
    return IdleNote(
        f"{round_text(terms.round)}: {names} did not train, and secure aggregation needs {terms.min_trained} updates, "
        "so the model learns nothing from such rounds; if a script has stopped early, remove its own early stopping, "
        "and stop all members together with --set training.patience=N"
    )


def moved_back(round: Round) -> Note:
    """Return a note that an average was too far from the last one, so this peer took only a part of that step."""
    return Note(
        f"{round_text(round)}: the average was farther away than the norm bound allows, and was moved back; "
        f"{UNKNOWN_MEMBER} contributed a false update, or the members' models are far apart"
    )


def coarse_sum(round: Round, coarser: float) -> Note:
    """Return a warning that a sum in 16 bits had only members that are much lighter than its ranges assume."""
    return WarningNote(
        f"{round_text(round)}: the members with most of the weight were missing, so 16 bits rounded the others' "
        f"updates {coarser:.0f} times more coarsely; if this happens often, propose with --set averaging.bits=32"
    )


def rounded_away(round: Round, share: float, clip: float, *, is_weighted: bool) -> Note:
    """Return a warning that the steps of a sum in 32 bits are too coarse for this peer's updates."""
    tighter = ", or with --weighted close to the largest member's number of examples" if is_weighted else ""
    return WarningNote(
        f"{round_text(round)}: this member's updates are so small that the rounding error of secure aggregation is "
        f"about {share:.0%} of what it learns; for finer steps, propose with --set averaging.clip={clip / 8:g}{tighter}"
    )


def unmeasured(round: Round) -> Note:
    """Return a note that a round ran without the check that no member's update is too long."""
    return Note(
        f"{round_text(round)}: too few members had the same last average, so the lengths of the updates were not "
        f"checked; if this goes on, {UNKNOWN_MEMBER} may name a false one: tell the other operators"
    )


def common_cause(round: Round, names: Sequence[str], sums: int) -> Note:
    """Return a note that a member is suspended, because only the one or two `names` were in all faulty sums."""
    were, whose = ("was", "it") if len(names) == 1 else ("were", "one of them")
    return SuspensionNote(
        f"{round_text(round)}: only {' and '.join(names)} {were} in all sums with an outlier or wrong checksums, so "
        f"this peer suspends {whose} for the next {sums} sums; if this goes on, tell the other operators",
        tuple(names),
    )


def cut_off(round: Round, values: int, parameters: int) -> Note:
    """Return a note that many values of this peer's model were beyond the range of a masked sum."""
    return Note(
        f"{round_text(round)}: {values} of {parameters} values of this peer's model were beyond averaging.clip, and "
        "were cut off; if no member contributes false updates, agree on a charter with a larger averaging.clip"
    )


def budget_spent(plan: GroupPlan) -> Note:
    """Return a note that training ends early."""
    rounds = f"{plan.rounds} of the {plan.charter_rounds} rounds in training.rounds"
    return Note(f"the privacy budget allows {rounds}, so training ends here")


def passed_over(round: Round, plan: GroupPlan) -> Note:
    """Return a note that the remaining rounds with training do not run."""
    return Note(
        f"{round_text(round)}: training has ended for all members, so they pass over the rest of the {plan.rounds} "
        "rounds"
    )


def unscaled(round: Round) -> Note:
    """Return a note that this peer may have to train on a table without scaling its columns.

    Scaling needs the average of the members' column statistics. This peer has not got one, and does not send its own
    statistics again, because a further sum could reveal them (`first_statistics.py`).
    """
    return Note(
        f"{round_text(round)}: this peer has no average of the columns' statistics, and its own could be revealed now; "
        "unless the others have one, the model is trained without scaling, and a new training may do better"
    )


def left_behind(released: Round) -> str:
    """Return the error text of a peer that has missed the last average of the training.

    `released` is the round of the average that it has; negative if it has only the initial model.
    """
    origin = "is the initial one" if released < 0 else f"is from {round_text(released)}"
    return (
        f"the training is over, and this peer did not get its last average: its model {origin}; "
        "ask a member for the last"
    )


def caught_up(round: Round, name: str | None = None, *, is_mean: bool = False) -> Note:
    """Return a note that this peer adopted the average of a missed round.

    Args:
        round: the round's number.
        name: of the member that sent it; None for the median or mean over all groups' averages.
        is_mean: without a `name`, whether it is the mean and not the median.
    """
    if name is None:
        return Note(
            f"caught up with the {'mean' if is_mean else 'median'} over the groups' averages of {round_text(round)}"
        )
    return Note(f"caught up with the average that {round_text(round)} released, from {name}")


NO_JOIN = "the first global average failed"
"""How the message of `JoinFailed` begins."""


class JoinFailed(RoundFailed):
    """A graph's job has got no average of all members. A restart would not mend that."""


def no_join(plan: GroupPlan, next_round: Round, *, is_opened: bool) -> JoinFailed:
    """Return why a job ends before `next_round`. `is_opened` says whether somebody may know the failed sum."""
    if is_opened:
        cause = "members had begun to unmask it, and a second sum could reveal a member's model"
    elif next_round >= plan.closing_round:
        cause = "members dropped out of it, and no round is left for another attempt"
    else:
        cause = "too many members have left the job for another attempt"
    return JoinFailed(
        f"{NO_JOIN} in {round_text(min(next_round, plan.rounds) - 1)}: {cause}; each member keeps "
        "its last average, so propose again with --continue JOB --unfinished"
    )


JOINS_AGAIN = WarningNote(
    "the first global average failed, so members try again; the model lacks the local steps of the failed attempt"
)
LAST_SUM_REFUSED = Note(
    f"the last sum was farther away than the norm bound allows, so this peer has refused it; {UNKNOWN_MEMBER} "
    "contributed a false model, or the members' models are far apart"
)
LAST_SUM_FAILED = WarningNote(
    "the last sum gave no common result, so members average their last averages with their neighbors, without secure "
    "aggregation; local steps since a member's last star are in no model"
)
