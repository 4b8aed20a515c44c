"""The clauses of a job's summary that tell an approver which totals are opened, how often, and what they can show."""

from p2pfl.core.charter import Charter
from p2pfl.core.terms import SharedMetric, SharedValue


def shared_lists(charter: Charter) -> list[str]:
    """Return a clause for each time at which totals are opened, followed by one for each value."""
    shared = charter.shared
    if shared is None:
        return []
    clauses = []
    if shared.sums_statistics:
        clauses.append("the exact totals of these statistics, once before training")
    elif shared.statistics:
        clauses.append("the earlier job's totals of these statistics, which are not summed again")
    clauses += [_value_text(name, value) for name, value in shared.statistics.items()]
    if shared.metrics:
        clauses.append(f"the exact totals behind these metrics, {_how_often(charter, shared.every)}")
    clauses += [_metric_text(name, metric) for name, metric in shared.metrics.items()]
    if any(metric.is_mean for metric in shared.metrics.values()):
        clauses.append("the total number of evaluated examples")
    return clauses


def shared_risks(charter: Charter) -> list[str]:
    """Return clauses on what the totals do not protect against."""
    if charter.shared is None or not charter.shared.opens_totals:
        return []
    clauses = ["totals have no noise, so a small count or a histogram can show whether a record was used"]
    if charter.training.monitor is None:
        return [*clauses, "a malicious member can falsify them unnoticed"]
    return [*clauses, "a malicious member can falsify them unnoticed, and so choose the model or stop the training"]


def monitor_clauses(charter: Charter) -> list[str]:
    """Return clauses on how the final model is chosen."""
    training = charter.training
    if training.monitor is None:
        return []
    best = "highest" if training.mode == "max" else "lowest"
    clauses = [f"all end with the global model that has the {best} {_quoted(training.monitor)}"]
    if training.patience is not None:
        clauses.append(f"training stops when the number of evaluations without a gain reaches {training.patience}")
    return clauses


def _how_often(charter: Charter, every: int) -> str:
    if charter.is_evaluation:
        return "once"
    if every == 1:
        return "at the start and after each round"
    return f"at the start, after every {every} rounds and the last"


def _value_text(name: str, value: SharedValue) -> str:
    return f"{_quoted(name)} {value.type}{list(value.shape) if value.shape else ''}"


def _metric_text(name: str, metric: SharedMetric) -> str:
    if metric.is_mean:
        return f"{_quoted(name)} as a mean"
    states = ", ".join(_value_text(state, value) for state, value in metric.states.items())
    return f"{_quoted(name)} {metric.kind}({states})"


def _quoted(name: str) -> str:
    """Return a name that the proposer has chosen, such that it cannot pass for a clause of the summary."""
    return '"' + name.replace('"', "'").replace(";", ",") + '"'
