"""The terms of a training that adds noise for each row: what `--epsilon` stands for in every command.

The noise follows from the terms alone, so what a training costs of a budget depends on nobody's rows. Functions here
take the *tables* of a charter: its TOML sections, such as `[training]`, as nested dicts that are not yet validated.
`[privacy.examples]` has the settings of DP-SGD, where an *example* is one row. This module loads no torch.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.example_privacy import least_noise
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.terms import MAX_EPSILON, MAX_WITH_PATIENCE, TABULAR_3, ExampleTerms, TrainingTerms, can_stop

Epsilon = float | Literal["none"]
"""What a user asks for: a budget, or no noise."""

EPSILON = 3.0
"""The budget of a proposed training on a table, unless its proposer names another."""
EXAMPLES = {"delta": 1e-5, "clip": 1.0, "rate": 0.25}
"""The drafted `[privacy.examples]`, beside epsilon and noise."""
TRAINING = {"local_steps": 2, "batch_size": 1024}
"""The drafted `[training]`, for 60 rounds. Few steps on many rows lose least to the noise;
`benchmarks/real_tables.py` measures how much."""
COST_OF_NOISE = (
    "noise protects each row, and costs accuracy, most of all with small tables; a larger --epsilon costs less, and "
    "with --epsilon none other members can rebuild rows"
)
SCALES_ARE_SEEN = "the numbers are scaled by your table's rounded means and deviations, which all members see"
FEW_ROWS = 1000
"""With fewer rows at each member, noise costs much accuracy; see `docs/design/benchmarks.md`."""


class _WithTraining(Settings):
    """Gives a wrong key of `[training]` the name that it has in an error of the whole charter."""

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
        raise InvalidConfig(
            f"epsilon is {str(given)[:40]!r}; give a number above 0 and up to {MAX_EPSILON:g}, or none for no noise"
        )
    return epsilon


def setting_against_noise(terms: Mapping[str, Any]) -> str:
    """Return a setting in these tables that does not work with noise for each row; empty if there is none."""
    training = terms.get("training") or {}
    if training.get("patience") is not None:
        return "training.patience"
    if training.get("algorithm", "d-psgd") != "d-psgd":
        return f"training.algorithm = {training['algorithm']}"
    return ""


def task_against_noise(source: str, version: str | None) -> str:
    """Return why noise cannot protect the rows of a task, by its `task.sha256`; empty if it can. None is the newest."""
    is_old = source == "tabular" and version not in (None, TABULAR_3)
    return "a version of tabular before 3" if is_old else ""


def refuse_noise_beside(obstacle: str) -> None:
    """Refuse an explicit epsilon beside what `setting_against_noise` or `task_against_noise` has returned.

    Raises:
        InvalidConfig: `obstacle` is not empty.
    """
    if obstacle:
        raise InvalidConfig(f"epsilon does not work with {obstacle}; remove one of them")


def with_noise(terms: Mapping[str, Any], epsilon: float) -> dict[str, Any]:
    """Return the tables of a charter with noise for each row. Settings that they have already stay.

    Raises:
        InvalidConfig: a setting is wrong or does not work with noise, or no noise is enough for so many steps.
    """
    refuse_noise_beside(setting_against_noise(terms))
    drafted = {"training": TRAINING, "privacy": {"examples": {**EXAMPLES, "epsilon": epsilon}}}
    values = merged(drafted, {key: table for key, table in terms.items() if table is not None})
    examples = values["privacy"]["examples"]
    return values if isinstance(examples, dict) and "noise" in examples else with_least_noise(values)


def with_least_noise(terms: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a charter with the least noise that its epsilon allows for all its steps.

    Terms without `privacy.examples.rate` stay as they are.

    Raises:
        InvalidConfig: a setting is wrong, or no noise is enough for so many steps.
    """
    privacy = terms.get("privacy")
    given = privacy.get("examples") if isinstance(privacy, dict) else None
    if not isinstance(given, dict) or given.get("rate") is None:
        return dict(terms)
    # Any noise will do to check the other keys.
    examples = validate(ExampleTerms, {**given, "noise": 1.0}, "draft: privacy.examples")
    training = validate(_WithTraining, {"training": terms.get("training", {})}, "draft").training
    return merged(terms, {"privacy": {"examples": {"noise": _least_noise(examples, training)}}})


def has_least_noise(charter: Charter) -> bool:
    """Return whether a charter's noise follows from its other terms, and so should follow when they change."""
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
    """Return a charter's tables with another epsilon, or without noise for each row.

    Steps, batch and patience change with it, unless somebody has chosen them.

    Raises:
        InvalidConfig: see `with_noise`.
    """
    values = charter.model_dump(exclude_none=True)
    if epsilon == "none":
        _remove_noise_for_rows(values, charter)
        values["training"] = plain_training(charter).model_dump(exclude_none=True)
        if not can_stop(values):
            values["training"].pop("patience", None)
        return values
    refuse_noise_beside(task_against_noise(charter.task.source, charter.task.sha256))
    if charter.hides_examples:  # it has such noise already
        return with_least_noise(merged(values, {"privacy": {"examples": {"epsilon": epsilon}}}))
    _remove_noise_for_rows(values, charter)
    # Settings with their usual value are left out, so that `with_noise` puts in those that suit noise.
    usual = _usual_training(charter)
    values["training"] = {key: value for key, value in values["training"].items() if usual.get(key) != value}
    return with_noise(values, epsilon)


def _remove_noise_for_rows(values: dict[str, Any], charter: Charter) -> None:
    """Remove `privacy.examples` from a charter's tables. Noise in sums stays."""
    has_noise_in_sums = charter.budget is not None
    if has_noise_in_sums:
        values["privacy"].pop("examples", None)
    else:
        values.pop("privacy", None)


def plain_training(charter: Charter) -> TrainingTerms:
    """Return the `[training]` that a charter would have with `--epsilon none`.

    Baselines train with it: the few steps that suit noise would make a model without noise look worse than it is.
    """
    if not charter.hides_examples:
        return charter.training
    # A setting that differs from the default for noise was chosen by a person, and stays. The others are reset.
    chosen = {key for key, value in TRAINING.items() if getattr(charter.training, key) != value}
    usual = {key: value for key, value in _usual_training(charter).items() if key not in chosen}
    if charter.training.rounds > MAX_WITH_PATIENCE:
        usual.pop("patience", None)
    return charter.training.model_copy(update=usual)


def _usual_training(charter: Charter) -> dict[str, Any]:
    """Return the settings that a draft without noise gets in the place of `TRAINING`."""
    from p2pfl.tables.draft import training_for  # noqa: PLC0415 - a standing peer needs no reader of tables

    if charter.task.table is None:
        return TrainingTerms().model_dump(include=set(TRAINING))
    return training_for(charter.task.table)


def few_rows_notes(charter: Charter, rows: int) -> tuple[str, ...]:
    """Return a line for the operator of a member whose rows are few for the noise. It must not leave the member."""
    if not charter.hides_examples or rows >= FEW_ROWS:
        return ()
    return (
        f"{rows} rows are few for a training with noise: they are protected like all others, but add little to the "
        "model. If all members have as few, the model can be clearly worse than one without noise",
    )
