"""The peers of a demo in a pump, with real trainers."""

from dataclasses import replace

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.trace import Note
from p2pfl.demo.run import prepare_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.node.jobs.training.setup import Peer
from tests.pump import GroupPump, Pump


class Demo(GroupPump):
    """The machines and trainers of a demo's peers. From round `lies_from` on, member 1 sends values near the clip."""

    def __init__(self, path, lies_from=np.inf, *, is_limited=True, **settings):
        peers = [Peer.prepare(home) for home in prepare_demo(path, DemoSettings(**settings)).homes]
        peers = peers if is_limited else [replace(each, plan=replace(each.plan, norm_bound=None)) for each in peers]
        self.real, self.lies_from = peers, lies_from
        Pump.__init__(self, peers[0].federation.charter, tuple(range(len(peers))))
        self.start()
        self.run()

    def build(self, place, known):
        return self.real[place].machine(self.real[place].initial.take(), known)

    def round_of(self, place):
        return Round(0)

    def first_links(self):
        pairs = super().first_links()
        if self.charter.has_last_sum:  # Forwarders link all members.
            return pairs
        return [(a, b) for a, b in pairs if self.real[a].started.member in self.real[b].started.neighbors]

    def report(self, place):
        return 0.5, self.charter.training.local_steps

    def step(self, place, round, vector):
        if place == 1 and round >= self.lies_from:
            return np.random.default_rng(0).choice(np.float32([-60, 60]), len(vector))
        return self.real[place].trainer.train(vector, round, np.inf, True).vector

    def metrics(self):
        trainer = self.real[0].trainer
        return trainer.evaluate(trainer.model_after(self.nodes[0].model, True))

    def notes(self):
        return [event.text for node in self.nodes.values() for event in node.events if isinstance(event, Note)]
