"""A group whose members train, and ask for statements, at different speeds."""

from p2pfl.gossip.round.deadlines import RttEstimator
from p2pfl.gossip.round.session import AggregationRound
from tests.pump import GroupPump

LIAR, VICTIM, ROUNDS = 0, 3, 3


class Group(GroupPump):
    """All members in one group. Those in `seconds` train for longer than the rest."""

    def __init__(self, members, masked, seconds=None, rounds=ROUNDS, **charter):
        self.masked, self.seconds = masked, seconds or {}
        super().__init__(members, 2 * members, group_size=members, rounds=rounds, **charter)

    def train(self, place, node, trained):
        self.train_seconds = self.seconds.get(place, 1.0)
        super().train(place, node, trained)

    def let(self, place, stage):
        """Let a member enroll with another stage than the honest one."""

        class Deviating(AggregationRound):
            def __init__(self, *given):
                super().__init__(*given)
                self._enroll = stage(self._context)

        self.nodes[place].machine.session_type = Deviating

    def records(self, *others):
        """Run, and return the records of the training rounds of all members but these."""
        rounds = self.charter.training.rounds
        nodes = [node for place, node in self.nodes.items() if place not in others]
        self.run(until=lambda: all(len(node.rounds) >= rounds for node in nodes), limit=2000)
        return [record for node in nodes for record in node.rounds[:rounds]]


class Seldom(AggregationRound):
    """An honest session that asks for what it lacks at the longest intervals."""

    def __init__(self, terms, keyring, patience, *given):
        super().__init__(terms, keyring, RttEstimator(patience.longest, patience.longest), *given)
