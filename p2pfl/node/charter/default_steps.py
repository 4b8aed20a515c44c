"""The default of `training.steps_max`, with which each member fits its steps and noise to its number of examples."""

from collections.abc import Collection

from p2pfl.core.charter import Charter
from p2pfl.node.charter.noise_terms import STEPS_WITH_NOISE

STEPS_MAX = 20
"""For tables. More gain little on the large tables of `benchmarks/real_tables.py`, and each costs time."""


def with_steps_max(draft: Charter, chosen: Collection[str]) -> Charter:
    """Return a draft with the default. `chosen` has the keys of `[training]` that its author has just given.

    A value from an earlier job stays, unless `local_steps` is chosen: members then make just so many steps.
    """
    training = draft.training
    if "steps_max" in chosen:
        return draft
    if not draft.hides_examples:
        steps_max = None
    elif "local_steps" in chosen:
        steps_max = training.local_steps  # The noise is fitted all the same.
    elif training.steps_max is not None:
        steps_max = training.steps_max
    elif draft.task.is_tabular_3 and training.local_steps == STEPS_WITH_NOISE:
        steps_max = STEPS_MAX
    else:
        steps_max = training.local_steps
    return draft.model_copy(update={"training": training.model_copy(update={"steps_max": steps_max})})
