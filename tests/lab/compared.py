"""The scenario by which engines are compared."""

from p2pfl.core.settings import validate
from p2pfl.lab.settings.scenario import Scenario

ROUNDS = 6
ONE_GROUP = {"topology": "groups", "group_size": 6}
COMPLETE, MASKED = {"topology": "complete"}, ONE_GROUP | {"masks": "on"}


def scenario(**values):
    settings = {
        "peers": 6, "seeds": [3], "training": {"rounds": ROUNDS, "local_steps": 2, "batch_size": 40},
        "data": {"partition": "replacement", "examples": 40}, "averaging": {"topology": "ring"},
        "evaluation": {"times": 4, "peers": 6},
    }  # fmt: skip
    for key, value in values.items():
        settings[key] = settings.get(key, {}) | value if isinstance(value, dict) else value
    return validate(Scenario, settings, "test")
