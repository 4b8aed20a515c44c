"""What a round costs one peer among 8 to 256 members, in the simulated network, with a model of 19 KB and groups of 8.

    python benchmarks/members.py [--members 8 16 64]

An ordinary round is compared with the round that gives all members one average, and with the end of the run. Bytes and
messages are those that a peer sends, heartbeats included. Processor time is that of its machine and its computations.
Simulated signatures cost almost nothing, so the checks of signatures are counted beside it.
"""

import argparse
import gc
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
from harness.calibration import report
from threadpoolctl import threadpool_limits

from p2pfl.core.machine import Compute, Effect, Input, Send, SendBulk
from p2pfl.core.wire import encode_header
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.simulation import simnet
from p2pfl.simulation.network.machines import Machines
from p2pfl.simulation.standard import Case, standard_network

WORDS, ROUNDS = 4810, 4
KINDS = {"ordinary": 1, "before": 2, "for all": 3, "end": 4}
"""The rounds that are measured. Round 0 also has the making of links. In the round before the one for all, a peer is
told by all faster members that they have entered that one."""
UNITS = "KB", "messages", "signatures", "ms"


class Meter:
    """Adds up, by round and peer, the four `UNITS`."""

    def __init__(self, members: int) -> None:
        self.costs: defaultdict[int, Any] = defaultdict(lambda: [[0.0] * len(UNITS) for _ in range(members)])
        self.own = [0.0] * len(UNITS)

    def handle(self, handle: Callable[..., list[Effect]], machine: Any, input: Input, now: float) -> list[Effect]:
        self.own = own = self.costs[min(machine.round, ROUNDS)][machine._plan.me]
        effects: list[Effect] = timed(own, partial(handle, machine, input, now))
        for place, effect in enumerate(effects):
            if isinstance(effect, Compute):
                effects[place] = replace(effect, work=partial(timed, own, effect.work))
            elif isinstance(effect, Send | SendBulk):
                copies, payload = (1, 0) if isinstance(effect, Send) else (len(effect.peers), effect.payload.nbytes)
                # What a peer sends as it enters a round belongs to that round.
                sent = self.costs[min(machine.round, ROUNDS)][machine._plan.me]
                sent[0] += copies * (len(encode_header(effect.message)) + payload) / 1000
                sent[1] += copies
        return effects


def timed(costs: list[float], work: Callable[[], Any]) -> Any:
    began = time.thread_time()
    result = work()
    costs[3] += 1000 * (time.thread_time() - began)
    return result


def measure(members: int) -> dict[str, Any]:
    """Return for each kind of round the costs of all peers, [members, units]."""
    meter, handle, verify = Meter(members), GroupMachine.handle, simnet.SimulatedKeyring.verify

    def counted(*arguments: Any) -> None:
        meter.own[2] += 1
        verify(*arguments)

    network = standard_network(Case(1, "none", peers=members, group=8, rounds=ROUNDS, words=WORDS), strict=False)
    with (
        patch.object(GroupMachine, "handle", lambda *arguments: meter.handle(handle, *arguments)),
        patch.object(simnet.SimulatedKeyring, "verify", counted),
        patch.object(Machines, "_check", lambda *_: None),  # The tests check the invariants.
    ):
        gc.disable()  # A collection over all peers' objects would be charged to one of them.
        network.run(400.0)
        gc.enable()
    if len({peer.adopted[-1][1].tobytes() for peer in network.peers}) > 1:
        raise SystemExit(f"{members} members have ended with different models")
    return {kind: np.array(meter.costs[round]) for kind, round in KINDS.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[8, 16, 32, 64, 128, 256])
    sizes, figures, ordinary, dearest = parser.parse_args().members, {}, {}, {}
    print(f"members  round     {''.join(f'{unit:>18}' for unit in UNITS)}   (mean / most)")
    for members in sizes:
        with threadpool_limits(1):
            costs = measure(members)
        for kind, each in costs.items():
            print(f"{members:7}  {kind:10}" + "".join(f"{f'{c.mean():.0f} / {c.max():.0f}':>18}" for c in each.T))
            figures |= {f"{members} {kind} {unit}": float(c.mean()) for unit, c in zip(UNITS, each.T, strict=True)}
        ordinary[members] = costs["ordinary"].mean(axis=0)
        dearest[members] = np.max([each.max(axis=0) for each in costs.values()], axis=0) / ordinary[members]
    limits = {}
    for unit, place in (("bytes", 0), ("processor time", 3)):
        if 64 in sizes:
            limits[f"{unit}: dearest / ordinary round, 64 members"] = dearest[64][place], 10
        if {64, 256} <= {*sizes}:
            limits[f"{unit}: that ratio, 256 / 64 members"] = dearest[256][place] / dearest[64][place], 4
        if {16, 256} <= {*sizes}:
            limits[f"{unit}: ordinary round, 256 / 16 members"] = ordinary[256][place] / ordinary[16][place], 1.5
    for name, (value, limit) in limits.items():
        print(f"{name:56}{value:6.2f}  at most {limit}")
    targets = {
        name: {"value": float(value), "target": limit, "met": bool(value <= limit)}
        for name, (value, limit) in limits.items()
    }
    report("members", figures, targets)


if __name__ == "__main__":
    main()
