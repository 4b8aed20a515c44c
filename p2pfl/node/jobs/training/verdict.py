"""Judges what a training can reveal about one row of a member's data, so that people see it before they agree.

The judgment follows from the charter alone, which holds the training's settings; torch is not loaded. It has a verdict,
a sentence that explains it, and a `Weakness` for each setting that gives up some protection. The verdict is `BOUNDED`
(by noise) if one of two kinds of differential privacy has a small enough epsilon and delta:

- `privacy.examples`: each member adds noise in its local steps, which protects single rows, or persons if its
  dataset names them.
- `privacy`: the sums of updates have noise, which protects a member's data as a whole. It is judged by the larger
  epsilon that it gives a row.

Otherwise it is `PEOPLE`: the training can show single people. Without noise no settings are safe, because if only one
row activates a neuron, the update of that neuron's weights is a multiple of the row. `tests/node/test_verdict.py` says
of each setting whether it is harmless or bounded.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from p2pfl.core.charter import Charter
from p2pfl.core.noise_bypass import bypasses_local_noise, bypasses_noise, mixes_rows
from p2pfl.core.privacy import Budget, epsilon_of
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import PROTECTION, WEIGHT_CLASSES, AveragingTerms, ExampleTerms, TrainingTerms
from p2pfl.core.text import rounded_up
from p2pfl.core.verdict import (
    CARRIED_SCRIPT,
    GUESSED_FORMAT,
    NORM_BOUND,
    SAFE_DELTA,
    SAFE_EPSILON,
    Judgment,
    Verdict,
    Weakness,
)
from p2pfl.gossip.group.grouping import group_count, is_one_sum
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.dataset import Dataset

TABLE_TRAINING = TrainingTerms(local_steps=4, steps_max=20, batch_size=256)
"""How `p2pfl propose --epsilon none` trains on a table."""

DRAFTED_TERMS = "What the proposer has drafted from its own table, such as ranges and scales, is outside the bound."
"""The draft has no noise, and costs no budget."""

SCRIPT_CONDITIONS = (
    "That holds if your script reads only this dataset, treats each row by itself, and changes the model only through "
    "the private steps. Scaling by your own mean, or scheduling by your own validation loss, breaks it."
)

_without_noise = partial(Weakness, lacks_noise=True)
"""Makes a weakness that enough noise would render harmless."""


def judge_training(charter: Charter, *, has_persons: bool = False) -> Judgment:
    """Return what a training can show of one row; of one person, to a member whose DP-SGD `has_persons`."""
    judgment = _judge(charter, has_persons=has_persons)
    return judgment if charter.script is None else replace(judgment, reason=f"{judgment.reason} {CARRIED_SCRIPT}")


def _judge(charter: Charter, *, has_persons: bool) -> Judgment:
    if charter.evaluation_noise is not None:
        return _judge_private_evaluation(charter, charter.evaluation_noise, has_persons=has_persons)
    if charter.is_evaluation:
        return _judge_evaluation(charter)
    weaker = (*_weak_noise(charter), *_weak_averaging(charter), *_weak_sharing(charter))
    claim = _claim_for_rows(charter, has_persons=has_persons) or _claim_for_members(charter)
    if claim:
        if charter.task.table is not None:
            claim += f" {DRAFTED_TERMS}"
        return Judgment(Verdict.BOUNDED, claim, (*weaker, *_costly_series(charter)))
    if charter.averaging.masks == "off":
        reason = "Other members see your own updates, and can reconstruct some rows from them."
    else:
        reason = (
            "Secure aggregation hides each member's update. "
            "Other members can reconstruct some rows from the averages, especially if they are malicious."
        )
    if charter.training.traits.is_own:
        reason += " The algorithm's code sees your unmasked model, and can send it or your rows to anybody."
    return Judgment(Verdict.PEOPLE, reason, (*weaker, *_repetition(charter), *_unusual_settings(charter)))


def _judge_evaluation(charter: Charter) -> Judgment:
    """Totals have no rule for small cells, and a model can be built to give one known record a score of its own."""
    reason = (
        "Nothing is trained, and secure aggregation hides each member's metrics. "
        "Their exact totals can show whether a known record was evaluated, and its label."
    )
    weaker = [_without_noise("model.seed", "the proposer chose the model, which can be built to single out a record")]
    return Judgment(Verdict.PEOPLE, reason, (*_weak_sharing(charter), *_repetition(charter), *weaker))


def _judge_private_evaluation(charter: Charter, terms: ExampleTerms, *, has_persons: bool) -> Judgment:
    weaker = (*_weak_noise(charter), *_costly_series(charter))
    if not has_local_bound(charter):
        return Judgment(Verdict.PEOPLE, "Nothing is trained, and the noise may not hide an evaluated record.", weaker)
    claim = (
        "Nothing is trained, and your peer adds noise to its counts. Whatever the other members do, what you send in "
        f"this job reveals at most epsilon {terms.epsilon:g} (delta {terms.delta:g}) about whether any one "
        f"{'person' if has_persons else 'row'} is in your dataset. "
        "That holds if held_out= has only rows of this dataset, and your script treats each row by itself."
    )
    return Judgment(Verdict.BOUNDED, claim, weaker)


def _costly_series(charter: Charter) -> Iterator[Weakness]:
    if charter.series is not None and (total := charter.series_epsilon) > SAFE_EPSILON:
        cost = f"{charter.series.size} jobs have epsilon {rounded_up(total)} together"
        yield _without_noise("series", f"{cost}, and above {SAFE_EPSILON:g} that is no bound")


def _repetition(charter: Charter) -> Iterator[Weakness]:
    if charter.series is not None:
        size = charter.series.size
        yield _without_noise("series", f"{size} jobs use your data from one initial model, and together reveal more")


def _weak_sharing(charter: Charter) -> Iterator[Weakness]:
    if charter.shared is not None and charter.shared.opens_totals:
        yield Weakness("shared", "all members learn exact totals, in which no small count is hidden")


def has_local_bound(charter: Charter) -> bool:
    """Return whether the noise in a member's own steps bounds what it sends, whatever the other members do."""
    terms = None if charter.privacy is None else charter.privacy.examples
    return terms is not None and _is_strong_enough(terms.epsilon, terms.delta) and not bypasses_local_noise(charter)


def unprotected_persons(charter: Charter, dataset: Dataset) -> tuple[str, ...]:
    """Warn if a dataset names persons, and the training's DP-SGD protects only the examples of its task."""
    if charter.example_budget is None or charter.can_sample_persons or dataset.person_column() is None:
        return ()
    return (
        f"the dataset {dataset.name} names persons, but with this task epsilon holds for each example, and a person "
        "with several is protected less; give the task one example for each person, and set person = false",
    )


def has_several_groups(charter: Charter) -> bool:
    """Return whether a round has more than one group, if all who are invited take part."""
    if charter.averaging.is_graph or is_one_sum(charter):
        return False
    return group_count(max(1, charter.size), charter.averaging) > 1


def is_unbounded(charter: Charter) -> bool:
    """Return whether no norm bound limits an average, which is the default only for scripts and loops."""
    averaging, clip_norm = charter.averaging, charter.training.clip_norm
    if not clip_norm:
        return averaging.bounds == "agreed"
    # Any clip_norm replaces the measured bound, even one too large to bind. The proposer also chooses `clip`.
    largest_value = min(averaging.clip, AveragingTerms().clip)
    return clip_norm > largest_value * math.sqrt(charter.model.parameters)


def missing_bound(charter: Charter) -> str:
    """Return a clause on what no norm bound protects from poisoning; empty if bounds cover the whole model."""
    if is_unbounded(charter):
        return "no norm bound is set (training.clip_norm), so one member can replace the model"
    if charter.exempts_statistics and charter.model.averaged is not None:
        if charter.training.clip_norm:
            return "the norm bound does not cover buffers that hold statistics, as in batch norm"
        return "the norm bound does not cover buffers, such as the statistics of batch norm"
    return ""


def _is_strong_enough(epsilon: float, delta: float) -> bool:
    return epsilon <= SAFE_EPSILON and delta <= SAFE_DELTA


def _claim_for_rows(charter: Charter, *, has_persons: bool) -> str:
    """Return what the noise in local steps guarantees; empty if it gives no bound."""
    terms = None if charter.privacy is None else charter.privacy.examples
    if terms is None or not has_local_bound(charter):
        return ""
    data = "dataset" if charter.is_private_script else "table"
    if has_persons:
        hidden = f"whether any one person is in your {data}"
    elif terms.rate is None:
        hidden = "whether any one of your rows was used"
    else:
        hidden = f"whether any one row is in your {data}"
    claim = (
        "This job has record-level differential privacy (DP-SGD). Whatever the other members do, what you send in this "
        f"job reveals at most epsilon {terms.epsilon:g} (delta {terms.delta:g}) about {hidden}."
    )
    if charter.is_private_script:
        return f"{claim} {SCRIPT_CONDITIONS}"
    if charter.task.is_tabular_3:
        return f"{claim} {GUESSED_FORMAT}"
    return f"{claim} That holds as far as the task's code is honest, and reads and holds out each row by itself."


def _row_epsilon(budget: Budget) -> float:
    """Return the epsilon that noise in sums gives one row or person."""
    return epsilon_of(budget.row_rho, budget.delta)


def _bounds_rows(budget: Budget | None) -> bool:
    return budget is not None and _is_strong_enough(max(budget.epsilon, _row_epsilon(budget)), budget.delta)


def _claim_for_members(charter: Charter) -> str:
    """Return what the noise in sums guarantees; empty if it gives no bound."""
    budget = charter.budget
    if budget is None or not _bounds_rows(budget) or bypasses_noise(charter):
        return ""
    claim = (
        f"This job has member-level differential privacy. Unless {charter.averaging.colluders + 1} or more members "
        f"collude, the averages reveal at most epsilon {budget.epsilon:g} (delta {budget.delta:g}) about whether your "
        "data as a whole was used. One row or person can turn an update around, and so has epsilon "
        f"{rounded_up(_row_epsilon(budget))}."
    )
    if not charter.hides_failures:
        claim += " Others also see whether your training fails, which can depend on one row."
    if charter.task.source in BUILT_IN:
        return claim
    return f"{claim} That holds as far as the task's code is honest."


def _weak_noise(charter: Charter) -> Iterator[Weakness]:
    privacy = charter.privacy
    if privacy is None:
        yield _without_noise("privacy", "without differential privacy, nothing limits what can leak about a record")
        return
    for key, budget in (("privacy", charter.budget), ("privacy.examples", charter.example_budget)):
        if budget is not None and budget.epsilon > SAFE_EPSILON:
            consequence = f"above epsilon {SAFE_EPSILON:g}, DP may not keep others from reconstructing your rows"
            yield _without_noise(f"{key}.epsilon", consequence)
        elif isinstance(budget, Budget) and (of_row := _row_epsilon(budget)) > SAFE_EPSILON:
            consequence = f"one row has epsilon {rounded_up(of_row)}, and above {SAFE_EPSILON:g} that is no bound"
            yield _without_noise(f"{key}.epsilon", consequence)
        if budget is not None and budget.delta > SAFE_DELTA:
            yield _without_noise(f"{key}.delta", f"above delta {SAFE_DELTA:g}, the bound may fail for some rows")
    if privacy.examples is not None and privacy.examples.rate is None:
        yield _without_noise("privacy.examples.samples_min", "others can learn your exact number of rows")
    if privacy.examples is not None and charter.training.window:
        consequence = "your update shows how many steps fit into that time, which can depend on a row"
        yield _without_noise("training.window", consequence)
    if mixes_rows(charter):
        yield _without_noise("task.sha256", "in this version of tabular, one row can change how others are used")


def _weak_averaging(charter: Charter) -> Iterator[Weakness]:
    averaging = charter.averaging
    if averaging.masks == "off":
        yield Weakness("averaging.masks", "without secure aggregation, others see your own updates")
    if not averaging.colluders:
        yield Weakness("averaging.colluders", "one malicious member can learn your update, or forge an average")
    if averaging.audit == "off":
        yield Weakness("averaging.audit", "sums are not checked, so one member can falsify them")
    if averaging.protection != PROTECTION:
        yield Weakness("averaging.protection", "fewer attacks are found, and one member may falsify an average")
    yield from _weak_participation(charter)
    if averaging.is_graph:
        yield Weakness("averaging.topology", "sums can have fewer members, and always the same")
        yield from _weak_end(charter)
    elif averaging.regroup != "never" and has_several_groups(charter):
        yield Weakness("averaging.regroup", "from the sums of changing groups, others can estimate your own update")
    if averaging.weights == "samples":
        if averaging.alpha_min < AveragingTerms().alpha_min:
            yield Weakness("averaging.alpha_min", "others may weigh so little that a sum nearly equals your update")
        if averaging.weight_classes is None or averaging.weight_classes > WEIGHT_CLASSES:
            yield Weakness("averaging.weight_classes", "your weight tells others closely how many rows you have")
    if is_unbounded(charter):
        yield Weakness(NORM_BOUND, "no norm bound is set, so one member can replace the model")
    if charter.contributions is not None:
        yield Weakness("contributions", "all members learn how good your data is, and exact sums over held-out rows")


def _weak_participation(charter: Charter) -> Iterator[Weakness]:
    has_secure_sums = charter.averaging.masks == "on" and charter.rounds > 0
    # Member-level DP turns `trained_only` off, and makes up for that only if its noise is a bound.
    if has_secure_sums and not charter.counts_trained_only and not _bounds_rows(charter.budget):
        yield Weakness("averaging.trained_only", "if members stop training, a single other one may learn your update")
    if not charter.averaging.is_graph and charter.deadlines.reconnect is None:
        yield Weakness("deadlines.reconnect", "a minority of the members can go on alone, in smaller sums")


def _weak_end(charter: Charter) -> Iterator[Weakness]:
    averaging = charter.averaging
    if averaging.masks == "off" or charter.join_round is not None:
        return
    if charter.has_last_sum:
        yield Weakness("averaging.join", "if the last round fails, averages can be sent without secure aggregation")
    elif averaging.settle_rounds:
        yield Weakness("averaging.last_sum", "after training, members send their averages without secure aggregation")


def _unusual_settings(charter: Charter) -> Iterator[Weakness]:
    """Yield the settings that matter only where no noise gives a bound."""
    if charter.model.seed is None:
        yield _without_noise(
            "model.seed", "the proposer chose the initial weights, and crafted weights can leak training records"
        )
    size, usual_size = charter.averaging.group_size, AveragingTerms().group_size
    if size < usual_size:  # A policy that accepts the lack of noise still relies on the size of the sums.
        yield Weakness("averaging.group_size", f"{size} in place of {usual_size} may let others reconstruct more rows")
    table = charter.task.table
    usual = TrainingTerms() if table is None else TABLE_TRAINING
    # A script chooses its own batches and steps, so there is no usual training to compare it with.
    keys = () if charter.is_script else ("batch_size", "local_steps", "rounds")
    settings = [(f"training.{key}", getattr(charter.training, key), getattr(usual, key)) for key in keys]
    if charter.training.most_steps > max(charter.training.local_steps, usual.most_steps):
        settings.append(("training.steps_max", charter.training.steps_max, usual.most_steps))
    if charter.training.learning_rate is not None:
        settings.append(("training.learning_rate", charter.training.learning_rate, "the task's own"))
    if table is not None:
        settings.append(("task.table.hidden", list(table.hidden), list(TableTerms.model_fields["hidden"].default)))
    for key, value, default in settings:
        if value != default:
            yield _without_noise(key, f"{value} in place of {default} may let others reconstruct more rows")
