"""A member that tells one peer something else than the rest splits nobody off, and gets nobody blamed."""

from dataclasses import replace

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Send
from p2pfl.core.statements import (
    Adopted,
    Challenge,
    Content,
    Enrollment,
    Mismatch,
    Products,
    Ready,
    Recount,
    Result,
    SecondProducts,
    SecondRecount,
)
from p2pfl.gossip.group.catch_up import CatchUp
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.round.release import released_base, results_digest
from tests.gossip.round.false_sums import added
from tests.gossip.round.liars import LIAR, Protected, letters, tell, tell_apart
from tests.gossip.tampering import chain, says
from tests.pump import GroupPump


class Measured(Protected):
    def plan(self, place: int):
        return replace(super().plan(place), are_measured=True, max_step=1000.0)


def until_challenged(pump: Protected) -> Challenge:
    """Let the liar cast doubt on the sum of chunk 0, and then do nothing about it; return its challenge."""
    challenges = []

    def lie(said: Content) -> Content:
        challenges.extend([said] if isinstance(said, Challenge) else [])
        return replace(said, witnessed=(bytes(80),)) if isinstance(said, Products) else said

    pump.lies_told[LIAR] = lie
    chain(pump, lambda s, r, m: s == LIAR and (says(m, Adopted) or says(m, Recount)), required=False)
    chain(pump, lambda s, r, m: s == LIAR and says(m, Result) and m.statement.content.chunk == 0, required=False)
    pump.start()
    pump.run(until=lambda: bool(challenges))
    return challenges[0]


def test_a_member_that_settles_on_the_liar_s_word_convinces_the_others() -> None:
    pump = Protected(5, rounds=1)
    said = until_challenged(pump)
    for who in (0, 2, 3, 4):
        tell(pump, who, Adopted(said.round, said.session, results_digest(said.digests) if who == 2 else bytes(32), 0))
    pump.run_rounds(1, LIAR)
    assert all(pump.holds(node, *range(5)) for node in pump.honest(LIAR))


def test_the_log_does_not_call_a_false_sum_adopted_when_the_right_one_is_settled() -> None:
    pump = Protected(5, rounds=1, lies={LIAR: added(4, 1)})
    chain(pump, lambda s, r, m: r == 0 and (says(m, SecondProducts) or says(m, SecondRecount)))
    pump.start()
    pump.run_rounds(1, LIAR)
    assert pump.nodes[0].rounds[0].audit == "refuted, settled"
    assert [note.partition("refuted: ")[2] for note in pump.notes(0)] == ["the survivors' checksums contradict it"]


@pytest.mark.long
def test_a_confirmation_for_one_member_alone_convicts_its_signer() -> None:
    pump = Measured(5, rounds=1)
    said = until_challenged(pump)
    for who in (0, 2, 3, 4):
        tell(pump, who, Recount(said.round, said.session, said.digests if who == 2 else (), 0))
    pump.run_rounds(1, LIAR)
    assert {who for who, _ in pump.convicted(LIAR)} == {f"m{LIAR}"}


@pytest.mark.long_except("named0-full")
@pytest.mark.parametrize(("named", "outcome"), [((), "full"), ((0, 1, 2, 3, 4), "void")])
def test_only_equal_mismatches_void_a_round_and_no_confirmation_undoes_that(named: tuple, outcome: str) -> None:
    pump = Measured(5, rounds=1)
    said = until_challenged(pump)
    session = pump.nodes[4].machine.session
    pump.run(until=lambda: bool(session._stages.summation.check.rulings.doubts))
    if named:
        chain(pump, lambda s, r, m: r == 4 and says(m, Adopted))
    tell(pump, 4, Mismatch(said.round, said.session, (0, 1, 2, 3, 4)), signer=3)
    tell(pump, 4, Mismatch(said.round, said.session, named))
    tell(pump, 4, Recount(said.round, said.session, said.digests, 0))
    pump.run(until=lambda: bool(pump.nodes[4].rounds))
    assert pump.nodes[4].rounds[0].outcome == outcome


def test_nobody_passes_on_a_statement_that_would_cost_it_the_link() -> None:
    pump = Protected(4, rounds=1)
    pump.start()
    pump.deliver()
    tell(pump, 2, Enrollment(Round(0), 2, (LIAR,), ()))
    effects = tell(pump, 2, Enrollment(Round(0), 2, (LIAR, 60), ()))
    assert not any(isinstance(each, Send) and says(each.message, Enrollment) for each in effects)
    assert pump.nodes[2].banned == {pump.roster[LIAR]}


@pytest.mark.long_except("True-False-one group")
@pytest.mark.parametrize("members", [4, 8], ids=["one group", "two groups"])
@pytest.mark.parametrize(("masked", "is_other"), [(True, False), (False, False), (False, True)])
def test_a_ready_for_one_member_alone_costs_no_round(members: int, masked: bool, is_other: bool) -> None:
    """The others get none, or one with other deals."""
    pump = type("Pump", (GroupPump,), {"masked": masked})(members, 16, rounds=9, patience=60.0)

    def told(receiver: int, said: Content) -> Content | None:
        if not isinstance(said, Ready) or receiver == max(set(pump.plan(LIAR).terms(said.round).group) - {LIAR}):
            return said
        return replace(said, deals=b"x" * 32) if is_other else None

    tell_apart(pump, told)
    assert set(letters(pump, 8).values()) == {"f" * 8}


def test_one_early_answer_with_an_old_average_does_not_end_the_last_catch_up() -> None:
    plan = Protected(4, rounds=5).plan(0)
    catch_up, old = CatchUp(plan, Members(range(1, 4))), released_base(plan.terms(Round(3)), bytes(32), (), ())
    catch_up.begin(Round(2), 0.0, 1.0, is_final=True)
    catch_up.on_proven(LIAR, old, Round(2))
    assert not catch_up.is_over(Round(4), 0.1)
    catch_up.on_proven(2, old, Round(4))
    assert catch_up.is_over(Round(4), 0.1)
