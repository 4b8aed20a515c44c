"""What a trial says of DP-SGD: its terms, and its cost beside a second federation that adds no noise."""

import math

from p2pfl.core.charter import Charter
from p2pfl.core.text import counted, printable
from p2pfl.script.comparison import Comparison

WITHOUT_NOISE = "without noise"
"""That federation's row. It samples and clips alike, because the script's learning rate suits clipped gradients."""
WITHOUT_NOISE_FOLDER = "without-noise"


def privacy_notes(charter: Charter, result: Comparison) -> list[str]:
    """Return the lines on DP-SGD; none without it."""
    budget = charter.example_budget
    if budget is None:
        return []
    terms = [
        f"DP-SGD at epsilon {budget.epsilon:g} and delta {budget.delta:g}, also in the baselines.",
        f"A round has {counted(budget.steps, 'step')}. Each samples {budget.rate:.1%} of a member's data, or about "
        f"{charter.training.batch_size} rows if that is less.",
    ]
    if WITHOUT_NOISE not in result.curves:
        return terms
    changes = [
        f"{printable(metric)} by {change:+.3g}"
        for metric in result.metrics
        if math.isfinite(change := result.last("federated", metric) - result.last(WITHOUT_NOISE, metric))
    ]
    cost = [
        f"The noise has changed {', '.join(changes)}, compared with clipping only.",
        "That varies between runs, and shrinks if members have more rows.",
    ]
    return terms + cost if changes else terms
