"""Members of a study on shares in the simulated network."""

import itertools
from functools import partial

from p2pfl.core.ids import PeerId
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.network.spec import PeerSpec
from p2pfl.simulation.simnet import Network
from p2pfl.studies.protocol.shares_machine import SharesMachine


def network(study, members=4, faults=(), seed=0, colluders=1, wrap=lambda place, machine: machine, **more):
    """Return a network, not yet run, and each member's latest machine by its place."""
    names = {PeerId(f"peer{place}"): f"bank-{'abcdefgh'[place]}" for place in range(members)}
    machines = {}

    def build(place, me, starts, disk):
        entropy = stream(seed, f"{place}/{next(starts)}").randbytes
        machines[place] = SharesMachine(
            Party(bytes(32), me, names, patience=60),
            suite("aes"),
            study,
            entropy,
            colluders=colluders,
            secret=bytes([place]) * 32,
            earlier=disk.answers,
        )
        return wrap(place, machines[place])

    specs = [
        PeerSpec(me, name, partial(build, place, me, itertools.count()), None, tuple(p for p in names if p != me))
        for place, (me, name) in enumerate(names.items())
    ]
    return Network(specs, Schedule(tuple(faults)), seed, **more), machines
