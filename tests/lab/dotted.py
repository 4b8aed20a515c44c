"""A small scenario that tests change by dotted keys."""

from p2pfl.core.settings import validate
from p2pfl.lab.settings.scenario import Scenario

SMALL = {
    "peers": 6, "seeds": [0], "training": {"rounds": 2, "batch_size": 8, "learning_rate": 0.2, "local_steps": 1},
    "averaging": {"topology": "ring"}, "evaluation": {"times": 3, "peers": 2},
}  # fmt: skip


def scenario(base=SMALL, **changes):
    """A small one with changes by dotted key, a dot written as two underlines."""
    values = {key: dict(value) if isinstance(value, dict) else value for key, value in base.items()}
    for key, value in changes.items():
        table, _, name = key.partition("__")
        if name:
            values.setdefault(table, {})[name] = value
        else:
            values[table] = value
    return validate(Scenario, values, "test")
