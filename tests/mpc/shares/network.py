"""Runs the engines of all members in one process, with real shares and seeded entropy."""

from collections import defaultdict, deque

import numpy as np

from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.engine import Engine
from p2pfl.mpc.shares.gates import roles_among


def run_exchanges(protocols, see=lambda sender, receiver, message: None):
    """Return the result of each member's generator of posts. `see` gets each message."""
    queues = defaultdict(deque)
    results = [None] * len(protocols)
    waiting = dict.fromkeys(range(len(protocols)))
    while waiting:
        has_moved = False
        for place, post in list(waiting.items()):
            sizes = {} if post is None else post.expected_sizes()
            if not all(queues[sender, place] for sender in sizes):
                continue
            has_moved = True
            for sender, size in sizes.items():
                message = queues[sender, place].popleft()
                assert len(message) == size, "the members differ in a shape"
                post.deliver(sender, message)
            try:
                waiting[place] = next(protocols[place])
            except StopIteration as end:
                results[place] = end.value
                del waiting[place]
                continue
            for receiver, message in waiting[place].messages().items():
                see(place, receiver, message)
                queues[place, receiver].append(message)
        assert has_moved, "the members wait for each other"
    assert not any(queues.values()), "a message was never read"
    return results


def engines_for(all_roles, suite_name="aes", seed=0):
    return [
        Engine(roles, suite(suite_name), bytes(32), np.random.default_rng([seed, roles.place]).bytes)
        for roles in all_roles
    ]


def run_with_roles(all_roles, circuits, *, suite_name="aes", seed=0, see=lambda *_: None):
    engines = engines_for(all_roles, suite_name, seed)
    return run_exchanges([engine.run(circuit) for engine, circuit in zip(engines, circuits, strict=True)], see)


def run_on_shares(circuits, colluders=1, **options):
    """Return the result of each member's circuit, with the roles of a study."""
    members = len(circuits)
    return run_with_roles([roles_among(place, members, colluders) for place in range(members)], circuits, **options)
