"""Turns `--epsilon` into `[privacy.examples]`, the terms of record-level DP (DP-SGD). Loads no torch.

The noise follows from epsilon and the steps in `[training]`, and never from anybody's data. `sections` are a charter's
sections as nested dicts, not yet validated.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

from p2pfl.core.charter import Charter
from p2pfl.core.conflicts import obstacle_to
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.example_privacy import least_noise
from p2pfl.core.features import RECORD_DP
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.sketch import can_stop, sketch
from p2pfl.core.terms import MAX_EPSILON, MAX_WITH_PATIENCE, TABULAR_3, ExampleTerms, TrainingTerms

Epsilon = float | Literal["none"]
"""What a user asks for: a budget, or no noise."""

EPSILON = 3.0
"""The budget of a proposed training on a table, unless its proposer names another."""
PRIVACY_DEFAULTS = {"delta": 1e-5, "clip": 1.0, "rate": 0.25}
"""The defaults of `[privacy.examples]`."""
STEPS_WITH_NOISE = 2
DEFAULTS_WITH_NOISE = {"local_steps": STEPS_WITH_NOISE, "batch_size": 1024}
"""The defaults of `[training]` with noise, tuned for 60 rounds. Few steps on many rows lose least to the noise;
`benchmarks/real_tables.py` measures how much."""
ROUNDS_WITH_NOISE = 60
SCRIPT_STEPS = ROUNDS_WITH_NOISE * STEPS_WITH_NOISE
"""A script makes at least so many steps by default, as a task does, also if it has fewer rounds."""
COST_OF_NOISE = (
    "DP-SGD protects each row, and costs accuracy, most of all with small tables; a larger --epsilon costs less; "
    "if you turn DP off by setting --epsilon to none, other members can reconstruct rows"
)
SCALES_ARE_SEEN = "the numbers are scaled by your table's rounded means and deviations, which all members see"
FEW_ROWS = 1000
"""With fewer rows at each member, noise costs much accuracy; see `docs/benchmarks.md`."""


class _WithTraining(Settings):
    """Validates `[training]` alone, such that errors say `training.rounds` and not only `rounds`."""

    training: TrainingTerms


def epsilon_from(given: object) -> Epsilon | None:
    """Return the epsilon that an option, a form or a job's file gives; None if it gives none.

    Raises:
        InvalidConfig: it is neither `none` nor a number above 0 and up to `MAX_EPSILON`.
    """
    if given is None:
        return None
    if isinstance(given, str) and given.strip().lower() == "none":
        return "none"
    epsilon = math.nan
    if isinstance(given, str | int | float) and not isinstance(given, bool):
        with suppress(ValueError, OverflowError):
            epsilon = float(given)
    if not 0 < epsilon <= MAX_EPSILON:
        advice = f"give a number above 0 and up to {MAX_EPSILON:g}, or none for no differential privacy"
        raise InvalidConfig(f"epsilon is {str(given)[:40]!r}; {advice}", settings=("epsilon",), brief=advice)
    return epsilon


def setting_against_noise(sections: Mapping[str, Any]) -> str:
    """Return a setting in these sections that does not work with noise for each row; empty if there is none."""
    return obstacle_to(RECORD_DP, sketch(sections)).removeprefix("with ")


def task_against_noise(source: str, version: str | None) -> str:
    """Return why noise cannot protect a task's rows; empty if it can. `version` is its hash, or None for the newest."""
    is_old = source == "tabular" and version not in (None, TABULAR_3)
    return "a version of tabular before 3" if is_old else ""


def refuse_noise_beside(obstacle: str) -> None:
    """Refuse the user's epsilon if `setting_against_noise` or `task_against_noise` has returned an obstacle.

    Raises:
        InvalidConfig: `obstacle` is not empty.
    """
    if obstacle:
        raise InvalidConfig(f"epsilon does not work with {obstacle}; remove one of them", settings=("epsilon",))


def with_noise(sections: Mapping[str, Any], epsilon: float) -> dict[str, Any]:
    """Return a charter's sections with noise for each row. Settings that they have already stay.

    Raises:
        InvalidConfig: a setting is wrong or does not work with noise, or no noise is enough for so many steps.
    """
    refuse_noise_beside(setting_against_noise(sections))
    defaults = {"training": DEFAULTS_WITH_NOISE, "privacy": {"examples": {**PRIVACY_DEFAULTS, "epsilon": epsilon}}}
    completed = merged(defaults, {name: section for name, section in sections.items() if section is not None})
    examples = completed["privacy"]["examples"]
    is_noise_given = isinstance(examples, dict) and "noise" in examples
    return completed if is_noise_given else with_least_noise(completed)


def with_script_noise(sections: Mapping[str, Any], epsilon: float) -> dict[str, Any]:
    """Do `with_noise` for a script, whose rounds share `SCRIPT_STEPS` unless `training.local_steps` is given."""
    rounds = validate(_WithTraining, {"training": sections.get("training", {})}, "draft").training.rounds
    return with_noise(merged({"training": {"local_steps": script_steps(rounds)}}, sections), epsilon)


def script_steps(rounds: int) -> int:
    """Return the default `training.local_steps` of a script with DP-SGD."""
    return max(STEPS_WITH_NOISE, math.ceil(SCRIPT_STEPS / max(1, rounds)))


def with_least_noise(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return a charter's sections with the least noise that its epsilon allows for all its steps.

    Without `privacy.examples.rate`, the rate at which rows are sampled, the sections stay as they are.

    Raises:
        InvalidConfig: a setting is wrong, or no noise is enough for so many steps.
    """
    privacy = sections.get("privacy")
    given = privacy.get("examples") if isinstance(privacy, dict) else None
    if not isinstance(given, dict) or given.get("rate") is None:
        return dict(sections)
    # Validation needs some noise, so 1.0 stands in for it.
    examples = validate(ExampleTerms, {**given, "noise": 1.0}, "draft: privacy.examples")
    training = validate(_WithTraining, {"training": sections.get("training", {})}, "draft").training
    return merged(sections, {"privacy": {"examples": {"noise": _least_noise(examples, training)}}})


def has_least_noise(charter: Charter) -> bool:
    """Return whether a charter's noise is that of `with_least_noise`. If so, callers recompute it after a change."""
    examples = None if charter.privacy is None else charter.privacy.examples
    if examples is None or examples.rate is None:
        return False
    try:
        return examples.noise == _least_noise(examples, charter.training)
    except InvalidConfig:  # somebody chose more rounds than any noise pays for
        return False


def _least_noise(examples: ExampleTerms, training: TrainingTerms) -> float:
    rate = examples.largest_rate(training.batch_size)
    return least_noise(examples.epsilon, examples.delta, rate, training.rounds * training.local_steps)


def with_epsilon(charter: Charter, epsilon: Epsilon) -> dict[str, Any]:
    """Return a charter's sections with another epsilon, or without noise for each row.

    Settings of `[training]` that have their default switch between the defaults with noise and those without.

    Raises:
        InvalidConfig: see `with_noise`.
    """
    if epsilon == "none":
        return _without_noise(charter)
    refuse_noise_beside(task_against_noise(charter.task.source, charter.task.sha256))
    if not charter.hides_examples:  # It has no noise for each row yet.
        return _with_noise_added(charter, epsilon)
    sections = charter.model_dump(exclude_none=True)
    return with_least_noise(merged(sections, {"privacy": {"examples": {"epsilon": epsilon}}}))


def _without_noise(charter: Charter) -> dict[str, Any]:
    sections = _sections_without_row_privacy(charter)
    sections["training"] = plain_training(charter).model_dump(exclude_none=True)
    if not can_stop(sections):  # `patience` stops a training early, which not every charter allows.
        sections["training"].pop("patience", None)
    return sections


def _with_noise_added(charter: Charter, epsilon: float) -> dict[str, Any]:
    sections = _sections_without_row_privacy(charter)
    # Settings that have their default are left out, so that `with_noise` fills in its own.
    defaults = _defaults_without_noise(charter)
    sections["training"] = {key: value for key, value in sections["training"].items() if defaults.get(key) != value}
    return with_script_noise(sections, epsilon) if charter.is_script else with_noise(sections, epsilon)


def _sections_without_row_privacy(charter: Charter) -> dict[str, Any]:
    """Return a charter's sections without `privacy.examples`. The rest of `[privacy]` is for noise in sums."""
    sections = charter.model_dump(exclude_none=True)
    has_noise_in_sums = charter.budget is not None
    if has_noise_in_sums:
        sections["privacy"].pop("examples", None)
    else:
        sections.pop("privacy", None)
    return sections


def plain_training(charter: Charter) -> TrainingTerms:
    """Return the `[training]` that a charter would have with `--epsilon none`.

    Baselines train with it: the few steps that suit noise would make a model without noise look worse than it is.
    """
    if not charter.hides_examples:
        return charter.training
    # A setting that differs from the default for noise was chosen by a person, and stays. The others are reset.
    chosen = {key for key, value in DEFAULTS_WITH_NOISE.items() if getattr(charter.training, key) != value}
    defaults = {key: value for key, value in _defaults_without_noise(charter).items() if key not in chosen}
    if charter.training.rounds > MAX_WITH_PATIENCE:
        defaults.pop("patience", None)
    return charter.training.model_copy(update=defaults)


def _defaults_without_noise(charter: Charter) -> dict[str, Any]:
    """Return the settings of `[training]` that a new charter without noise gets for this task."""
    from p2pfl.tables.draft import training_for  # noqa: PLC0415 - a standing peer needs no reader of tables

    if charter.task.table is None:
        return TrainingTerms().model_dump(include=set(DEFAULTS_WITH_NOISE))
    return training_for(charter.task.table)


def few_rows_notes(charter: Charter, rows: int, noun: str = "rows") -> tuple[str, ...]:
    """Return a warning if a member has few rows for the noise. It shows their number, so never send it to others."""
    if not charter.hides_examples or rows >= FEW_ROWS:
        return ()
    return (
        f"{rows} {noun} are few for DP-SGD: they are protected like all others, but add little to the "
        "model. If all members have as few, the model can be clearly worse than one without DP",
    )
