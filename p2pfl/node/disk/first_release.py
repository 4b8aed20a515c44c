"""Finds the oldest release of p2pfl that can read a charter, so that members can be told whether they must upgrade.

A release refuses keys and values that it does not know. So this lists all that release 0.1 knows, and later terms.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.inputs import INPUTS_RELEASE
from p2pfl.learning.loading.built_in import BUILT_IN

PARAMETERS_RELEASE = "0.6.0"
"""The first release that knows a job's parameters, which are never left out."""
FORWARDING_RELEASE = "0.6.0"
"""The first release that reads a charter with `forwarding`."""
LAST_SUM_RELEASE = "0.6.0"
"""The first release that knows `averaging.last_sum`. It is never left out, because settling reveals more."""
JOIN_RELEASE = "0.7.0"
"""The first release that knows `averaging.join`."""
HALVED_RELEASE = "0.7.0"
"""The first release that knows `averaging.halved`."""
BASE_RELEASE = "0.7.0"
"""The first release that knows `model.base`, which is never left out."""
HELD_OUT_RELEASE = "0.9.0"
"""The first release with evaluation jobs under DP."""
MOMENTS_RELEASE = "0.8.0"
"""The first release that knows `training.share_moments`."""
_TOP = ""
"""Stands for the name of the charter's top level, which is in no section."""
_KEYS = {
    _TOP: "name version relays task model training averaging security privacy deadlines continues invited members",
    "task": "source sha256 table",
    "table": "target columns scaling=session|charter hidden",
    "target": "column classes low high outside=clip",
    "column": "kind=number|category low high outside=clip mean deviation values other missing=refuse|zero",
    "model": "file sha256 parameters averaged=trained constant",
    "training": "algorithm=d-psgd|local-sgd|fedprox|qg-dsgdm|diloco|gradient-tracking|k-gt|partial-sharing options "
    "rounds local_steps batch_size window clip_norm learning_rate patience",
    "averaging": "topology=groups|exponential|ring|complete|random-regular|torus|hypercube|path|edges edges regroup "
    "group_size colluders topology_seed masks=on|off weights=equal|samples samples_max weight_classes alpha_min clip "
    "bits=32|16|8 change_clip random_parts parts audit protection=2|3|4 defense=group-median|norm-check tolerance "
    "settle_rounds",
    "security": "suite=aes|sm4|gm channel",
    "privacy": "noise epsilon delta survivors examples",
    "examples": "noise clip epsilon delta samples_min",
    "deadlines": "start round heartbeat silence absent",
}
"""The keys that release 0.1 knows in each section, separated by spaces. With `key=a|b`, it knows only these values.

Sections are nested by their names: "privacy" has the key `examples`, so "examples" lists the keys of
`[privacy.examples]`. As an exception, "column" lists the keys of each `[task.table.columns.NAME]`."""
_TASKS = "digits breast-cancer quadratics synthetic tabular credit cifar10 cifar10-resnet mnist femnist shakespeare"
"""The built-in tasks of release 0.1."""


class NewTerm(NamedTuple):
    """A setting that older releases refuse, and that `propose` leaves out for them.

    A member can claim any release. So list a setting whose absence weakens privacy only if each approval says so.

    Attributes:
        key: its dotted name.
        release: the first release that accepts it.
        is_in: returns whether a charter has it.
        without: what happens without it, to follow "so".
        along: the keys that are left out with it, because they would mean something else alone.
        instead: returns a value that older releases accept; None to leave the key out.
    """

    key: str
    release: str
    is_in: Callable[[Charter], bool]
    without: str
    along: tuple[str, ...] = ()
    instead: Callable[[Charter], object] | None = None


NEW_TERMS = (
    NewTerm(  # An upgraded member that is idle still leaves a sum of the least size.
        "averaging.trained_only",
        "0.10.0",
        lambda charter: bool(charter.averaging.trained_only),
        "a member that stops training by itself can expose the others' updates",
    ),
    NewTerm(
        "training.steps_max",
        "0.9.0",
        lambda charter: charter.is_private_script and charter.training.most_steps > charter.training.local_steps,
        "scripts with many rows make as few steps as the others, and the model can be clearly worse",
        instead=lambda charter: charter.training.local_steps,  # Members still fit their noise.
    ),
    NewTerm(
        "training.share_moments",
        MOMENTS_RELEASE,
        lambda charter: bool(charter.training.share_moments),
        "Adam's second moments stay with each member, and on non-IID data the model can be clearly worse",
    ),
    NewTerm(
        "averaging.halved",
        HALVED_RELEASE,
        lambda charter: bool(charter.averaging.halved),
        "rounds have 32 bits in place of 16, and send twice as much",
    ),
    NewTerm(  # `without_fallback` keeps the upgraded members' vectors masked.
        "averaging.join",
        JOIN_RELEASE,
        lambda charter: bool(charter.averaging.join),
        "only the last round has all members, which learns less, and if it fails, an older member sends its last "
        "average without secure aggregation",
    ),
    NewTerm(
        "deadlines.reconnect",
        "0.6.0",
        lambda charter: charter.deadlines.reconnect is not None,
        "a member with a slow or unsteady link can miss rounds, and a split network can end with two models",
    ),
    NewTerm(
        "training.monitor",
        "0.5.0",
        lambda charter: charter.training.monitor is not None,
        "scripts train in all rounds, and end with the last global model",
        along=("training.monitor_mode", "training.patience"),
    ),
    NewTerm("shared", "0.5.0", lambda charter: charter.shared is not None, "each member sees only its own metrics"),
    NewTerm(
        "deadlines.training",
        "0.5.0",
        lambda charter: charter.deadlines.training is not None and charter.averaging.is_graph,
        "a member that trains longer than its neighbors by deadlines.round misses the round",
    ),
    NewTerm(
        "averaging.stars",
        "0.5.0",
        lambda charter: charter.averaging.stars is not None,
        "only whole stars are drawn, and the members between them have no sum in that round",
    ),
    NewTerm(
        "deadlines.training",
        "0.4.0",
        lambda charter: charter.deadlines.training is not None,
        "a member that trains longer than the others by deadlines.round misses the round",
    ),
    NewTerm(
        "training.window",
        "0.4.0",
        lambda charter: charter.is_script and charter.training.window > 0,
        "federation.batches makes all training.local_steps, however long they take",
    ),
    NewTerm(
        "training.patience",
        "0.4.0",
        lambda charter: charter.is_script and charter.training.patience is not None,
        "scripts train in all rounds, also if the model overfits",
    ),
    NewTerm(
        "averaging.bounds",
        "0.4.0",
        lambda charter: charter.averaging.bounds is not None,
        "members with little or different data can hold back the average and the statistics of batch norm",
    ),
    NewTerm(
        "training.steps_max",
        "0.4.0",
        lambda charter: charter.training.steps_max is not None,
        "members with many rows train like those with few, and the model can be clearly worse",
    ),
)
"""Those of the newest release come first."""


def is_older(release: str, other: str) -> bool:
    """Return whether a release, such as "0.3.0", comes before another. A suffix such as "rc1" is ignored."""
    return _numbers(release) < _numbers(other)


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]{1,9}", release)[:3]]


class Requirement(NamedTuple):
    """The oldest release that can read a charter, and why no earlier one can. The reason is empty for release 0.1."""

    release: str
    reason: str


def algorithm_release(charter: Charter) -> Requirement:
    """Return the first release that runs a charter's algorithm, which cannot be left out as `NEW_TERMS` are."""
    traits = charter.training.traits
    if charter.privacy is not None:
        release = traits.private_since or "0.9.0"  # Since then, record-level DP allows what only reads private output.
        return Requirement(release, f"it has privacy with training.algorithm = {traits.name}")
    return Requirement(traits.first_release, f"it has training.algorithm = {traits.name}")


def oldest_release(charter: BaseCharter) -> Requirement:
    """Return which release the members of a charter need at least."""
    return max(_requirements(charter), key=lambda each: _numbers(each.release))


def _requirements(charter: BaseCharter) -> Iterator[Requirement]:
    """Yield what each of a charter's terms needs. Of those that need the same release, the first gives the reason."""
    if charter.forwarding:
        yield Requirement(FORWARDING_RELEASE, "it has forwarding")
    if isinstance(charter, Charter):
        for release, what, is_in in (
            (INPUTS_RELEASE, "a list of inputs for p2pfl.fit", charter.model.inputs),
            (HELD_OUT_RELEASE, "an evaluation with DP", charter.evaluation_noise),
            (BASE_RELEASE, "model.base", charter.model.base),
            (PARAMETERS_RELEASE, "parameters", charter.parameters is not None),
            (LAST_SUM_RELEASE, "averaging.last_sum", charter.averaging.last_sum),
            ("0.5.0", "DP-SGD in scripts", charter.is_private_script),
            ("0.3.0", "privacy.examples.rate", charter.hides_examples),
            ("0.3.0", "version 3 of the task tabular", charter.task.is_tabular_3),
            ("0.3.0", "model.seed", charter.model.seed is not None),
            *((term.release, term.key, term.is_in(charter)) for term in NEW_TERMS),
        ):
            if is_in:
                yield Requirement(release, f"it has {what}")
    reason = needs_new_release(charter)
    yield Requirement("0.2.0" if reason else "0.1.0", reason)
    if isinstance(charter, Charter):
        yield algorithm_release(charter)


def needs_new_release(charter: BaseCharter) -> str:
    """Return why all members of this charter need release 0.2.0 or later; empty if 0.1 can take part."""
    if not isinstance(charter, Charter):
        return "it has no task"
    source = charter.task.source
    if source in BUILT_IN:
        first_version = next(iter(BUILT_IN[source]))  # The hashes of a task's versions are listed oldest first.
        if source not in _TASKS.split() or charter.task.sha256 != first_version:
            return f"it has a new version of the task {source}"
    new_setting = next(_new_settings(_TOP, charter.terms(), path=""), None)
    return "" if new_setting is None else f"it has {new_setting}"


def _new_settings(section: str, values: Mapping[str, Any], path: str) -> Iterator[str]:
    """Yield the dotted names of the settings in a section that release 0.1 would refuse. Each begins with `path`."""
    known = _known_keys(section)
    for key, value in values.items():
        allowed_values = known.get(key, [])
        has_new_value = bool(allowed_values) and str(value) not in allowed_values
        if key not in known or has_new_value:
            yield f"{path}{key}"
        elif key == "columns":
            for name, column in value.items():
                yield from _new_settings("column", column, f"{path}{key}.{name}.")
        elif key in _KEYS and isinstance(value, dict):
            yield from _new_settings(key, value, f"{path}{key}.")


def without_unused_keys(section: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a section's values without the keys that are None and that release 0.1 lacks, in nested sections too.

    A hash of the result is then the same as in release 0.1, although later releases have added optional keys.
    """
    known = _known_keys(section)
    kept = {key: value for key, value in values.items() if value is not None or key in known}
    for key, value in kept.items():
        if key == "columns":
            kept[key] = {name: without_unused_keys("column", column) for name, column in value.items()}
        elif key in _KEYS and isinstance(value, dict):
            kept[key] = without_unused_keys(key, value)
    return kept


def _known_keys(section: str) -> dict[str, list[str]]:
    """Return the keys that release 0.1 knows in a section, each with its allowed values. An empty list allows any."""
    known = {}
    for entry in _KEYS[section].split():
        key, _, allowed = entry.partition("=")
        known[key] = allowed.split("|") if allowed else []
    return known
