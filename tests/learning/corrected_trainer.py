"""A trainer with exact diffusion."""

import torch

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.sum_encoding import SumTerms
from tests.learning.pinned import Small

DIFFUSION = {"algorithm": "exact-diffusion"}


class Still(Small):
    """Its steps change nothing, so an update is the correction."""

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.0)


def corrected(training=DIFFUSION, join_round=None):
    """Return a trainer, and the average of its round 0, which has moved each value by 1."""
    task = Still(has_buffers=False)
    sums = SumTerms(join_round=join_round)
    trainer = make_trainer(task, task.data({}), TrainingTerms(**training), AveragingTerms(masks="off"), 0, sums=sums)
    return trainer, trainer.train(trainer.begin(trainer.start()), 0, mixed=False).vector + 1
