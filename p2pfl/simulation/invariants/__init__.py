"""Invariants: what honest peers must never do, whatever goes wrong in a simulated network.

    check.py             the base class, and what it may look at
    spent_once.py        no peer uploads or votes twice
    limits.py            payloads are answered, memory is bounded, sums have enough members
    enough_updates.py    a sum has enough members that have trained
    entitled.py          no member gets a vector that it may not have
    stays_masked.py      no model is sent without masks
    endings.py           a peer's report of its last model is true
    honest_unharmed.py   no honest member is punished
    no_round_lost.py     short pauses cost no round

The invariants about the values of averages are in `averages.py` and `distance.py`, beside this package.
"""

from p2pfl.simulation.invariants.check import Check, InvariantViolated, PeerView, Step
from p2pfl.simulation.invariants.endings import AgreementProven, DoneWithLastAverage, OneResult
from p2pfl.simulation.invariants.enough_updates import EnoughUpdates
from p2pfl.simulation.invariants.entitled import OnlyEntitled
from p2pfl.simulation.invariants.honest_unharmed import HonestUnharmed
from p2pfl.simulation.invariants.limits import Bounds, LeastSizes, OffersAnswered
from p2pfl.simulation.invariants.no_round_lost import NoRoundLost
from p2pfl.simulation.invariants.spent_once import SpentOnce
from p2pfl.simulation.invariants.stays_masked import StaysMasked

__all__ = [
    "AgreementProven", "Bounds", "Check", "DoneWithLastAverage", "EnoughUpdates", "HonestUnharmed",
    "InvariantViolated", "LeastSizes", "NoRoundLost", "OffersAnswered", "OneResult", "OnlyEntitled", "PeerView",
    "SpentOnce", "StaysMasked", "Step",
]  # fmt: skip
