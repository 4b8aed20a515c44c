"""Members of a study in the simulated network."""

import itertools
from functools import partial

from p2pfl.core.ids import PeerId
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.machine import StudyMachine
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.network.spec import PeerSpec
from p2pfl.simulation.simnet import Network


def network(study, members=4, faults=(), seed=0, cipher="aes", wrap=lambda place, machine: machine, party=None, **more):
    """Return a network, not yet run, and each member's latest machine by its place."""
    names = {PeerId(f"peer{place}"): f"bank-{'abcdefgh'[place] if members <= 8 else place}" for place in range(members)}
    machines = {}

    def build(place, me, starts, disk):
        start = next(starts)
        entropy = stream(seed, f"{place}/{start}").randbytes
        own = Party(bytes(32), me, names, start=start, **(party or {}))
        machines[place] = StudyMachine(own, suite(cipher), study, entropy, disk.answers)
        return wrap(place, machines[place])

    specs = [
        PeerSpec(me, name, partial(build, place, me, itertools.count()), None, tuple(p for p in names if p != me))
        for place, (me, name) in enumerate(names.items())
    ]
    return Network(specs, Schedule(tuple(faults)), seed, **more), machines
