"""Terms of trainings that get different privacy verdicts."""

from p2pfl.core.charter import Charter
from p2pfl.core.settings import merged
from p2pfl.core.terms import TABULAR_3
from p2pfl.learning.loading.built_in import BUILT_IN

AGE = {"kind": "number", "low": 0.0, "high": 100.0, "mean": 50.0, "deviation": 20.0}
TABLE = {"target": {"column": "default", "classes": ["no", "yes"]}, "columns": {"age": AGE}, "scaling": "charter"}
PLAIN = {
    "name": "job-1",
    "invited": ["a", "b", "c", "d"],
    "task": {"source": "tabular", "sha256": TABULAR_3, "table": TABLE},
    "model": {"file": "model", "sha256": "0" * 64, "parameters": 100, "seed": 0},
    "training": {"local_steps": 4, "batch_size": 256},
    "averaging": {"protection": 4, "trained_only": True},
    "deadlines": {"training": 600.0, "reconnect": 90.0},
}
EXAMPLES = {"noise": 6.0, "clip": 1.0, "epsilon": 8.0, "rate": 0.25}
SAFE = PLAIN | {"privacy": {"examples": EXAMPLES}}
NOISY_SUMS = merged(PLAIN, {"training": {"clip_norm": 1.0}, "privacy": {"noise": 9.0, "epsilon": 3.5}})
WEIGHTED = merged(SAFE, {"averaging": {"weights": "samples", "samples_max": 1000, "weight_classes": 4}})
SIXTEEN = merged(SAFE, {"invited": [f"m{number}" for number in range(16)], "averaging": {"regroup": "never"}})
BOUNDED = {
    "privacy": (SAFE, None),
    "privacy.epsilon": (NOISY_SUMS, 3.9),  # One row then has more than 8.
    "privacy.delta": (NOISY_SUMS, 1.1e-5),
    "privacy.examples.epsilon": (SAFE, 8.01),
    "privacy.examples.delta": (SAFE, 1.1e-5),
    "privacy.examples.samples_min": (SAFE, 2000),
    "training.window": (SAFE, 0.001),
    "task.sha256": (SAFE, [*BUILT_IN["tabular"]][1]),
    "averaging.masks": (SAFE, "off"),
    "averaging.colluders": (SAFE, 0),
    "averaging.audit": (SAFE, "off"),
    "averaging.protection": (SAFE, 3),
    "averaging.trained_only": (SAFE, False),
    "deadlines.reconnect": (SAFE, 0.0),
    "averaging.topology": (SAFE, "complete"),
    "averaging.regroup": (SIXTEEN, "each-round"),
    "averaging.alpha_min": (WEIGHTED, 0.49),
    "averaging.weight_classes": (WEIGHTED, 5),
    "contributions": (PLAIN, {}),
    # These matter only without noise.
    "model.seed": (PLAIN, None),
    "training.batch_size": (PLAIN, 255),
    "training.local_steps": (PLAIN, 3),
    "training.steps_max": (PLAIN, 21),
    "training.rounds": (PLAIN, 61),
    "training.learning_rate": (PLAIN, 0.1),
    "task.table.hidden": (PLAIN, [33]),
    "averaging.group_size": (PLAIN, 7),
}
"""For a setting of a training: terms in which it is safe, and a value just outside its range."""


def outside(setting):
    """Return the terms of a training in which a setting is just outside its range."""
    terms, value = BOUNDED[setting]
    if setting == "privacy.examples.samples_min":
        terms = merged(terms, {"privacy": {"examples": {"rate": None}}})
    for key in reversed(setting.split(".")):
        value = {key: value}
    return Charter.model_validate(merged(terms, value))
