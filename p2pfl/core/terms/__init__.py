"""The sections of a training's charter. Read `training.py` first.

    task.py        what is trained, and from which initial model
    training.py    what each member does in a round
    averaging.py   who averages with whom, and how
    privacy.py     noise for differential privacy
    shared.py      the statistics and metrics that are summed exactly
    series.py      a script's parameters, and the job's place in a series
    hints.py       what a trial has seen of a script: digests of its names, and its longest update
    network.py     encryption and deadlines

Each TOML table is a class, which checks what it can check alone. `p2pfl.core.conflicts` has the pairs that are
refused. Keys that a later release added default to None, so that older charters keep their hashes.
"""

from p2pfl.core.terms.averaging import (
    CHANGE_CLIP,
    LARGE,
    LOW_PROTECTION,
    MAX_IN_GROUPS,
    PROTECTION,
    SET_PROTECTION,
    WEIGHT_CLASSES,
    AveragingTerms,
)
from p2pfl.core.terms.network import ABSENT, Deadlines, SecurityTerms
from p2pfl.core.terms.privacy import MAX_EPSILON, ExampleTerms, PrivacyTerms
from p2pfl.core.terms.shared import SharedMetric, SharedTerms, SharedValue
from p2pfl.core.terms.task import SEEDS, TABULAR_3, ModelTerms, Names, Sha256, TaskTerms
from p2pfl.core.terms.training import MAX_WITH_PATIENCE, NOT_FOR_PEERS, TrainingTerms
from p2pfl.core.topology_names import Topology

__all__ = [
    "ABSENT", "CHANGE_CLIP", "LARGE", "LOW_PROTECTION", "MAX_EPSILON", "MAX_IN_GROUPS", "MAX_WITH_PATIENCE",
    "NOT_FOR_PEERS", "PROTECTION", "SEEDS", "SET_PROTECTION", "TABULAR_3", "WEIGHT_CLASSES", "AveragingTerms",
    "Deadlines", "ExampleTerms", "ModelTerms", "Names", "PrivacyTerms", "SecurityTerms", "Sha256", "SharedMetric",
    "SharedTerms", "SharedValue", "TaskTerms", "Topology", "TrainingTerms",
]  # fmt: skip
