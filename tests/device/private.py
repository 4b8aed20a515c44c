"""DP-SGD with little noise, and with all rows in each step."""

import os

from torch.nn.functional import cross_entropy

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.steps import ExampleNoise


def engine(model, dataset, loss=cross_entropy, batch_size=128, **more):
    noise = ExampleNoise(ExampleTerms(noise=0.01, clip=1.0, epsilon=3.0, rate=1.0), suite("aes"), os.urandom, 128)
    return dataset_gradients(model, dataset, loss, noise=noise, batch_size=batch_size, **more)
