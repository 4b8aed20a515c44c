"""A stand-in for a peer that sums, beside other members whose values are given."""

from contextlib import contextmanager, nullcontext
from unittest import mock

import numpy as np

import p2pfl
from p2pfl.node.jobs.training.script.messages import Computed, Evaluate, Evaluated, Pooled
from p2pfl.script.sharing import statistics
from tests.script.stand_in import StandIn


class Pooling(StandIn):
    """Has each model evaluated, and adds the `others`' values. Its statistics are three times the script's."""

    def __init__(self, model, rounds=0, others=(), shares=True):
        super().__init__(model, rounds)
        self.others = others
        self.shares = shares
        self.evaluated = []
        self.summed = []
        self.results = {}

    def secure_sum(self, values):
        self.summed.append(values)
        return {name: np.asarray(3 * value) for name, value in values.items()}

    def connect(self):
        return bool(self.numbers) or not self.evaluated

    def exchange(self, answer, load):
        done = len(self.answers)
        if isinstance(answer, Computed):
            self.results = answer.values
            return self.request
        if isinstance(answer, Evaluated):
            self.evaluated.append(answer)
            self.results = {}
            totals = {name: sum((each[name] for each in self.others), own) for name, own in answer.values.items()}
            return Pooled(totals, done) if totals else self.request
        self.request = super().exchange(answer, load)
        return Evaluate(self.load_last_average(load), after_rounds=len(self.answers), shares=self.shares)

    def final_metrics(self):
        return self.results

    @contextmanager
    def as_peer(self, **terms):
        with (
            super().as_peer(**terms),
            mock.patch.object(statistics, "open_link", lambda *_: nullcontext(self)),
            mock.patch.object(statistics, "_sums", {}),
        ):
            yield self


def evaluated(model, returned, others=(), shares=True, **terms):
    """Return the script's answer in a job without rounds, and `federation.metrics`."""
    peer = Pooling(model, others=others, shares=shares)
    with peer.as_peer(**terms), p2pfl.join("bank", model, evaluate=lambda _: returned) as federation:
        pass
    return next(iter(peer.evaluated), None), federation.metrics
