"""Divides the training examples of a simulated experiment among its peers, as the scenario's table `[data]` says.

`Setup` calls this once for each seed. The partitions are explained in `settings/tables/data.py`, and computed by
`p2pfl.learning.partition`. In place of a built-in one, a scenario may name a user's *own* class as FILE.py:CLASS.
"""

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.sampling import Shares, derived
from p2pfl.lab.scenario_nodes import at_their_nodes
from p2pfl.lab.settings.contracts import Partition
from p2pfl.lab.settings.plugins import load_own, shares_of
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.partition import by_classes, by_owner, by_quantity, dirichlet, iid
from p2pfl.learning.task import Data


def partition_of(scenario: Scenario, data: Data, seed: int) -> Shares:
    """Return which peer has which training examples under one of the scenario's seeds.

    Raises:
        InvalidConfig: there are too few examples, or the task's data does not suit the partition.
    """
    terms = scenario.data
    peers = scenario.peers
    train = data.train
    run_seed, seed = seed, derived(seed, "partition") % 2**32
    if is_own(terms.partition):
        return shares_of(load_own(scenario, "data.partition", Partition), data, peers, seed)
    if terms.partition in ("dirichlet", "classes") and getattr(train.targets, "ndim", 0) != 1:
        raise InvalidConfig(
            f'data.partition is {terms.partition}, and {terms.task} has no classes; take "order" or "iid"'
        )
    match terms.partition:
        case "iid":
            return Shares.of(iid(len(train), peers, seed))
        case "dirichlet":
            return Shares.of(dirichlet(train.targets.numpy(), peers, terms.alpha, seed))
        case "classes":
            return Shares.of(by_classes(train.targets.numpy(), peers, terms.classes, seed))
        case "quantity":
            return Shares.of(by_quantity(len(train), peers, terms.alpha, seed))
        case "order":
            return Shares.of(np.array_split(np.arange(len(train)), peers))
        case "owners":
            if data.owners is None:
                raise InvalidConfig(
                    f"data.partition is owners, and {terms.task} does not say whose the examples are; take another "
                    "partition, name a table's column in data.settings.owners, or return Data(..., owners=...)"
                )
            return Shares.of(at_their_nodes(scenario, data, by_owner(data.owners, peers, seed), run_seed))
        case _:  # "replacement": each peer draws `data.examples` examples with replacement.
            chosen = np.random.RandomState(seed).randint(len(train), size=(peers, terms.examples))
            starts = np.arange(peers) * terms.examples
            return Shares(chosen.ravel().astype(np.int64), starts, np.full(peers, terms.examples))
