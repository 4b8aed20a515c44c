"""Forwarding, and the lies `shun` and `omit`, with sums in words of 8 bits and in cohorts."""

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.statements import Enrollment
from p2pfl.core.wire import Chunk, Part
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.simulation.lies.agreeing import Shunning
from p2pfl.simulation.lies.enrolling import Omitting
from tests.gossip.group.cohorts import Cohorts
from tests.gossip.group.compressed import VALUES, Compressed
from tests.gossip.round.forwarded import watch
from tests.gossip.round.liars import is_upload
from tests.gossip.tampering import chain, observe, says

LIAR, ROUNDS = 1, 5


PUMPS = {
    "8 bits": lambda: Compressed(4, rounds=ROUNDS),
    "8 bits, eight members": lambda: Compressed(8, rounds=ROUNDS),
    "8 bits, parts": lambda: Compressed(4, parts=3, rounds=ROUNDS),
    "cohorts": lambda: Cohorts(30.0, rounds=ROUNDS),
}
each_kind = pytest.mark.parametrize("kind", PUMPS)


def group_of(pump):
    return pump.plan(LIAR).terms(Round(0)).group


def run(pump):
    """Run to the end; assert that all honest members were in each sum of their rounds, and have the same model.

    Returns:
        The records of the sums of updates, of the honest members in the liar's group.
    """
    pump.start()
    pump.run()
    honest = {who: node for who, node in pump.nodes.items() if who != LIAR}
    for who, node in honest.items():
        missed = {record.round: record.outcome for record in node.rounds if record.outcome != "full"}
        # A delayed cohort gives up a round when the other one reaches the last, which has all members.
        assert not missed or (isinstance(pump, Cohorts) and missed == {ROUNDS - 3: "skip"}), who
        assert {0, ROUNDS - 1} <= {record.round for record in node.rounds}
        assert node.error is None
        assert not node.banned
    assert len({node.model.tobytes() for node in honest.values()}) == 1
    records = [each for who in group_of(pump) if who != LIAR for each in honest[who].rounds]
    return [each for each in records if each.outcome == "full" and not each.settling]


@pytest.mark.long
@each_kind
def test_an_upload_that_is_withheld_from_its_aggregator_is_forwarded(kind):
    pump, untroubled = PUMPS[kind](), PUMPS[kind]()
    aggregator, sent = max(set(group_of(pump)) - {LIAR}), watch(pump)
    chain(pump, lambda sender, receiver, said: (sender, receiver) == (LIAR, aggregator) and is_upload(said))
    records = run(pump)
    assert all(f"m{LIAR}" in record.heard for record in records)
    copies = [said for _, _, said in sent if isinstance(said, Chunk)]
    assert {each.round for each in copies} == {record.round for record in records}
    assert {(each.part, each.uploader) for each in copies} == {(Part.FORWARDED, LIAR)}
    if kind != "cohorts":  # A cohort that loses time can miss rounds.
        assert min(each.length for each in copies) < 2 * VALUES / len(pump.nodes), "words of 8 bits"
        run(untroubled)
        assert pump.nodes[0].model.tobytes() == untroubled.nodes[0].model.tobytes()


@pytest.mark.long
@each_kind
def test_a_member_that_shuns_its_deputy_is_left_out_itself(kind):
    pump = PUMPS[kind]()
    pump.nodes[LIAR].machine.session_type = Shunning
    assert not any(f"m{LIAR}" in record.heard for record in run(pump))


@pytest.mark.long_except("8 bits")
@each_kind
def test_a_first_leader_omits_nobody(monkeypatch, kind):
    rank, proposed = RoundConfig.leader_rank, set()

    def liar_first(terms, about, place):
        return b"" if isinstance(about, int) and place == LIAR else rank(terms, about, place)

    def note(sender, _, said):
        if sender == LIAR and says(said, Enrollment) and len(said.statement.content.members) < len(group):
            proposed.add(said.round)

    monkeypatch.setattr(RoundConfig, "leader_rank", liar_first)
    pump = PUMPS[kind]()
    group = group_of(pump)
    pump.nodes[LIAR].machine.session_type = Omitting
    observe(pump, note)
    run(pump)
    assert proposed
