"""What the other members have answered when a peer asked for their last average, and what follows from that.

A training under a new charter may continue an earlier one. `start_model.py` then asks all members for the last average
of their models. A member *names* an average: it answers with a `Start`, which has the number of rounds and the file's
hash. Up to `colluders` members may lie together, so an answer counts only if more than these give it.
"""

from collections import Counter
from collections.abc import Mapping

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId
from p2pfl.node.disk.start_file import Start

NO_AVERAGE = Start()
"""What a member names that has no average. It sorts before all averages."""


def named_by_enough(charter: Charter, own: Start, others: Mapping[PeerId, Start]) -> Start:
    """Return the latest average that so many members name that an honest one is among them; `NO_AVERAGE` for none.

    Where only two members train, the other one has half of every average anyway, so its word is enough for a member
    without one.
    """
    votes = Counter([own, *others.values()])
    one_is_enough = len(charter.members) == 2 and own == NO_AVERAGE
    colluders = 0 if one_is_enough else max(1, charter.averaging.colluders)
    return max([NO_AVERAGE, *(start for start, count in votes.items() if count > colluders)])


class Answers:
    """The other members' answers so far.

    Args:
        charter: the new charter.
        awaited: the members that may have a model, and whose answers are worth waiting for.
        absent: the members that were away when this peer changed to the new charter.

    Attributes:
        by_peer: the average that each member has named, as far as it has answered.
    """

    def __init__(self, charter: Charter, awaited: set[PeerId], absent: set[PeerId]) -> None:
        self._charter = charter
        self._awaited = awaited
        self._absent = absent
        self.by_peer: dict[PeerId, Start] = {}

    def with_average(self) -> dict[PeerId, Start]:
        """Return the answers of the members that have an average."""
        return {peer: start for peer, start in self.by_peer.items() if start != NO_AVERAGE}

    def missing(self, *, has_own_average: bool) -> set[PeerId]:
        """Return the members whose answer is awaited. A peer with an average does not wait for absent ones."""
        silent = self._awaited - self.by_peer.keys()
        return silent - self._absent if has_own_average else silent

    def may_still_agree(self) -> bool:
        """Return whether the members name different averages, and may yet come to name the same one.

        Members that stopped in different rounds will agree once they have checked the proof of the latest average.
        But if members average with their neighbors on a graph, and not in groups, their averages always differ.
        """
        return self._charter.averaging.topology == "groups" and len(set(self.with_average().values())) > 1

    def allow_initial_model(self) -> bool:
        """Return whether a peer without any trained model may begin with the initial one.

        If others have trained models, the initial one would spoil the first sum. And for a table, this peer alone would
        add its column statistics to that sum, which would reveal them. So it waits while others offer a model, unless
        both of these hold:

        * The offers are so few that they could all be lies.
        * More members say that they have no average than could lie. Then an honest one has none either, and this peer
          is not the only one without a trained model.
        """
        offers = self.with_average()
        colluders = max(1, self._charter.averaging.colluders)
        could_all_be_lies = len(offers) <= colluders
        if self._charter.averaging.topology != "groups":
            # On a graph only neighbors offer a model, so waiting brings no more; and no statistics are summed there.
            return could_all_be_lies
        members_without_average = len(self.by_peer) - len(offers)
        an_honest_member_has_none = members_without_average > colluders
        return not offers or (could_all_be_lies and an_honest_member_has_none)
