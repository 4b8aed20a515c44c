"""Members that ask every peer for everything, all the time, get no vector that the threat model does not give them."""

from collections import Counter
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.machine import LinkDown, LinkUp, Persisted, Received, Send, SendBulk
from p2pfl.core.wire import Have, Part, Proof, StatementMessage, Update, Want
from p2pfl.gossip.group.answers import PastRounds
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.simulation import standard
from p2pfl.simulation.case import Case
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.invariants import InvariantViolated, OnlyEntitled, Step
from p2pfl.simulation.soak import PATIENCE

RING = Case(1, "none", peers=6, topology="ring", release="0.5.0")


def requests(plan, sessions):
    for round, session in sessions:
        yield Have(plan.charter, round, 0, session, (0,) * len(plan.terms(round).kinds))
        for part, chunk, named in product(Part, (0, 1), (session, NO_SESSION)):
            yield Want(plan.charter, round, named, part, chunk, chunk if part is Part.FORWARDED else None)


def ask_for_everything(monkeypatch, case):
    """Return the answers of a run in which all pairs connect, know all sessions' ids, and have no rate limit."""
    handle, spec = GroupMachine.handle, standard._spec
    plans = plans_of(case).rounds
    check = OnlyEntitled(plans[0], is_masked=case.masked)
    sessions = [{} for _ in plans]
    answers = []

    def asking(machine, input, now):
        effects = handle(machine, input, now)
        plan = machine._plan
        if machine.session is not None:
            sessions[plan.me][machine.round] = machine.session.id
        if isinstance(input, Persisted) or any(isinstance(each, SendBulk) for each in effects):
            for asker, request in product(others(plan), requests(plan, sessions[plan.me].items())):
                asked = Received(asker, request)
                given = machine._inbox.take(asked, now)
                check.step(Step(SimpleNamespace(place=plan.me, name=plan.names[plan.me]), asked, given))
                sent = [each for each in given if isinstance(each, Send | SendBulk)]
                answers.extend((plan, plan.roster.index(asker), each.message) for each in sent)
                effects += [each for each in given if not isinstance(each, Send | SendBulk)]
        return effects

    def others(plan):
        return plan.roster[: plan.me] + plan.roster[plan.me + 1 :]

    monkeypatch.setattr(GroupMachine, "handle", asking)
    monkeypatch.setattr(Members, "may_send", lambda *_: True)
    monkeypatch.setattr(standard, "_spec", lambda plan, *more: replace(spec(plan, *more), neighbors=others(plan)))
    standard.standard_network(case).run(PATIENCE)
    return answers


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(RING, id="ring"),
        pytest.param(replace(RING, release="0.3.0"), id="oldest terms"),
        pytest.param(Case(1, "none", peers=6, group=3, rounds=2, masked=False, release="0.3.0"), id="unmasked groups"),
        pytest.param(Case(1, "none", release="0.3.0"), id="groups", marks=pytest.mark.long),
        pytest.param(
            Case(1, "none", peers=15, group=3, rounds=1, median=True, release="0.3.0"),
            id="median",
            marks=pytest.mark.long,
        ),
        pytest.param(Case(2, peers=12, topology="torus", release="0.5.0"), id="faults", marks=pytest.mark.long),
    ],
)
def test_a_member_that_asks_for_everything_gets_only_its_due(monkeypatch, case):
    answers = ask_for_everything(monkeypatch, case)
    kinds = Counter(getattr(message, "part", type(message)) for _, _, message in answers)
    assert all(kinds[kind] for kind in (Part.AVERAGE, Part.RESULT, Proof, StatementMessage))
    private = StatementMessage if case.topology == "groups" else StatementMessage | Proof
    for plan, asker, message in answers:
        assert not isinstance(message, private) or asker in plan.terms(message.round).group


def test_a_star_s_sum_of_changes_does_not_bring_its_base_along(monkeypatch):
    case = replace(RING, bits=16)
    answers = ask_for_everything(monkeypatch, case)
    lengths = [message.length for _, _, message in answers if getattr(message, "part", None) is Part.AVERAGE]
    assert 4 * case.words < max(lengths) < 6 * case.words


def test_the_invariant_notices_an_average_that_goes_to_an_outsider(monkeypatch):
    monkeypatch.setattr(PastRounds, "_may_have", lambda _self, _place, session: session.is_released)
    with pytest.raises(InvariantViolated, match=r"\(average\).*may not have it"):
        ask_for_everything(monkeypatch, RING)


def test_the_invariant_allows_a_model_only_after_training_and_to_neighbors_or_their_stand_ins():
    plan = plans_of(RING).rounds[0]
    check = OnlyEntitled(plan, is_masked=True)

    def send(input, receiver, round):
        update = SendBulk((plan.roster[receiver],), Update(plan.charter, round, 4, 0.0, True), np.zeros(1, np.float32))
        check.step(Step(SimpleNamespace(place=0, name="m0"), input, [update]))

    send(LinkUp(plan.roster[5]), 5, RING.rounds)
    for receiver, round in ((2, RING.rounds), (1, 0)):
        with pytest.raises(InvariantViolated):
            send(LinkUp(plan.roster[1]), receiver, round)
    send(LinkDown(plan.roster[1], "reset"), 2, RING.rounds)
