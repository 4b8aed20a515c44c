"""How peers that only average decide together that they agree, although none of them sees all vectors.

Each peer knows how far its neighbors' vectors are from its own. Time is divided into windows of D + 1 rounds, where D
is the diameter of the overlay. At the start of a window each peer takes the largest squared distance that it has just
seen. In the following rounds it takes the maximum of what its neighbors announce. After D hops all peers hold the same
number d, the largest squared distance over any link at the start of the window. Any two peers are at most D links
apart, so by the triangle inequality any two vectors were within D sqrt(d) of each other, and the consensus distance was
at most D^2 d. Averaging only decreases it. All peers reach the same verdict in the same round, and stop together.

This is a proof only if every link carried its update in every round of the window. So each update also says whether its
sender, and everyone that the sender has heard of in this window, heard all neighbors. If a link on a shortest path
fails, the peer at its near end knows, and it is fewer than D working hops away. So a peer that holds "complete" at the
end of the window has a proof for all members. Without it, peers that hear each other still stop, based on the longest
possible path, n - 1 links. Then none of them reports that all members agree.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Claim:
    """What an update says about its window.

    Attributes:
        spread: the largest squared distance over a link that the sender knows of.
        complete: whether the sender, and everyone that it has heard of, heard all neighbors.
    """

    spread: float = 0.0
    complete: bool = False


@dataclass(frozen=True, slots=True)
class Verdict:
    """What a peer knows at the end of a window.

    Attributes:
        bound: an upper bound of the consensus distance: of all members if `proven`, else of those that hear each other.
        proven: whether every link of the overlay carried its updates.
    """

    bound: float
    proven: bool


@dataclass(frozen=True, slots=True)
class Settling:
    """One peer's view of the windows.

    Attributes:
        diameter: the diameter of the overlay, in hops.
        members: the number of members of the consortium.
        step: how many rounds without training are done.
        claim: what this peer's next update says.
        joined: the step at which this peer joined; more than 0 if it was away at the beginning. It has no verdict
            before the end of the first window that it saw from the start.
    """

    diameter: int
    members: int
    step: int = 0
    claim: Claim = Claim()
    joined: int = 0

    def after_round(self, spread: float, heard: Sequence[Claim], complete: bool) -> "Settling":
        """Return the view after a round.

        Args:
            spread: the largest squared distance between this peer's vector and a neighbor's in the round.
            heard: the claims in the neighbors' updates of the round.
            complete: whether all neighbors were heard.
        """
        if self.step % (self.diameter + 1) == 0:
            claim = Claim(spread, complete)
        else:
            known = [self.claim, *heard]
            if self.step == self.joined:
                # This peer's vector may be far from everything that the window has measured so far.
                known.append(Claim(spread, complete=False))
            claim = Claim(max(each.spread for each in known), complete and all(each.complete for each in known))
        return replace(self, step=self.step + 1, claim=claim)

    def verdict(self) -> Verdict | None:
        """Return what is known at the end of a window, and None within a window."""
        window = self.diameter + 1
        if self.step == 0 or self.step % window != 0 or self.step - window < self.joined:
            return None
        hops = self.diameter if self.claim.complete else self.members - 1
        return Verdict(hops**2 * self.claim.spread, self.claim.complete)
