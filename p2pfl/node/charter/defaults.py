"""The defaults of a draft, for charters, trials, proposals and simulations alike.

In the charter these keys are optional, so that the hashes of stored charters stay. Only drafts get them.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.conflicts import without_effect
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.features import TRAINED_ONLY
from p2pfl.core.settings import validate
from p2pfl.core.terms import ABSENT, PROTECTION, SET_PROTECTION, WEIGHT_CLASSES
from p2pfl.learning.task import Task
from p2pfl.node.charter.cohorts import with_cohorts
from p2pfl.node.charter.default_bounds import with_bounds
from p2pfl.node.charter.default_options import with_stable_options
from p2pfl.node.charter.default_stars import with_filled_stars, with_join, with_last_sum
from p2pfl.node.charter.default_steps import with_steps_max
from p2pfl.node.charter.one_group import with_one_group
from p2pfl.node.charter.training_deadline import with_training_deadline


def new_draft(values: Mapping[str, Any], where: str) -> Charter:
    """Validate a new draft, with the constant defaults on which its checks depend. `with_defaults` adds the others.

    Raises:
        InvalidConfig: a setting is wrong. The message begins with `where`.
    """
    completed = {
        "forwarding": True,
        **values,
        "deadlines": {"absent": ABSENT, **values.get("deadlines", {})},
        # `weight_classes` has no effect on equal weights. It is set in case `weights = "samples"` is chosen later.
        "averaging": {"weight_classes": WEIGHT_CLASSES, "protection": PROTECTION, **values.get("averaging", {})},
    }
    draft = validate(Charter, completed, where)
    if draft.averaging.has_low_protection:
        raise InvalidConfig(f"{where}: {SET_PROTECTION}")
    return draft


def with_defaults(
    draft: Charter,
    chosen: Mapping[str, Any],
    *,
    task: Task | None = None,
    min_members: int | None = None,
    without: Collection[str] = (),
) -> Charter:
    """Return a draft with the defaults that follow from its other terms. A second call changes nothing.

    Args:
        draft: with the terms of its initial model, and with its members or `invited` if these are known.
        chosen: the sections as the author gave them. A key in them gets no default, even if its value is None.
        task: the draft's task; None if its code must not run here.
        min_members: the fewest members with which the training may start; None for all.
        without: the dotted names of further keys that get no default.
    """
    sizes = range(min_members or draft.size, draft.size + 1) if draft.size else ()
    left_out = {name.removeprefix("deadlines.") for name in without}
    draft = with_training_deadline(draft, {*chosen.get("deadlines", {}), *left_out})
    # Each default may depend on those above it.
    defaults: dict[str, Callable[[Charter], Charter]] = {
        "averaging.group_size": with_one_group,
        "averaging.combine_groups": Charter.grown,
        "averaging.regroup": lambda so_far: with_cohorts(so_far, sizes),
        "averaging.stars": with_filled_stars,
        "averaging.last_sum": with_last_sum,
        "averaging.join": with_join,
        "averaging.trained_only": _with_trained_only,
        "averaging.bounds": lambda so_far: with_bounds(so_far, task),
        "training.steps_max": lambda so_far: with_steps_max(so_far, chosen.get("training", {})),
    }
    for name, with_default in defaults.items():
        section, key = name.split(".")
        if key not in chosen.get(section, {}) and name not in without:
            draft = with_default(draft)
    return with_stable_options(draft, only_warns="training.options" in without)


def _with_trained_only(draft: Charter) -> Charter:
    """Return a draft whose sums do not count idle members. Where that has no effect, the key is removed."""
    has_effect = draft.has_secret_updates and not without_effect(TRAINED_ONLY, draft)
    averaging = draft.averaging.model_copy(update={"trained_only": has_effect or None})
    return draft.model_copy(update={"averaging": averaging})
