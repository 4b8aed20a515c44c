"""How many members the stars of a graph put into a sum, and how well they learn beside gossip without masks.

Logistic regression on the digits, with 16 members of two classes each, for 10 rounds of 5 steps, on the engine dense.
The accuracy is that of the final model. `sites.py` includes these figures.
"""

import argparse
from typing import Any

from calibration import report
from torch import nn

from p2pfl.core.settings import validate
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.simulate import simulate
from p2pfl.learning.tasks.digits import Digits

MEMBERS = 16
ROUNDS = 10
MIN_SHARE = 0.9
MAX_POINTS_LOST = 4.0
WAYS = {"whole": {"masks": "on", "stars": "whole"}, "filled": {"masks": "on"}, "unmasked": {"masks": "off"}}


class LinearDigits(Digits):
    """Logistic regression, from zero."""

    def model(self) -> nn.Module:
        """Make one linear layer."""
        layer = nn.Linear(64, 10)
        nn.init.zeros_(layer.weight)
        nn.init.zeros_(layer.bias)
        return nn.Sequential(layer)


def share_and_accuracy(averaging: dict[str, str], seeds: int) -> tuple[float, float]:
    """Return the share of the members that average in a round, and the final accuracy; both are means over seeds."""
    values = {
        "peers": MEMBERS,
        "seeds": list(range(seeds)),
        "data": {"task": f"{__file__}:LinearDigits", "partition": "classes", "classes": 2},
        "training": {"rounds": ROUNDS, "local_steps": 5, "batch_size": 32},
        "averaging": averaging,
        "evaluation": {"times": 2},
    }
    frame = simulate(validate(Scenario, values, "the benchmark")).frame
    share = frame[frame["round"] > 0]["working"].mean() / MEMBERS
    return float(share), float(frame[frame["round"] == ROUNDS]["accuracy"].mean())


def measure(seeds: int = 10) -> tuple[dict[str, float], dict[str, dict[str, Any]]]:
    """Print a table; return its figures, and each target with `value`, `target` and `met`."""
    figures = {}
    targets = {}
    print(f"{'graph of 16':13}{'averaging':10}{'in a sum':>9}{'accuracy':>10}")
    for graph in ("torus", "exponential"):
        for way, terms in WAYS.items():
            share, accuracy = share_and_accuracy({"topology": graph, **terms}, seeds)
            figures |= {f"{graph}, {way}: share": share, f"{graph}, {way}: accuracy": accuracy}
            print(f"{graph:13}{way:10}{share:9.1%}{accuracy:10.1%}", flush=True)
        share = figures[f"{graph}, filled: share"]
        lost = 100 * (figures[f"{graph}, unmasked: accuracy"] - figures[f"{graph}, filled: accuracy"])
        targets[f"{graph} of 16: members in a sum"] = {"value": share, "target": MIN_SHARE, "met": share >= MIN_SHARE}
        targets[f"{graph} of 16: points of accuracy below unmasked gossip"] = {
            "value": lost,
            "target": MAX_POINTS_LOST,
            "met": lost <= MAX_POINTS_LOST,
        }
    return figures, targets


def main() -> None:
    """Measure, and end with one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=10)
    figures, targets = measure(parser.parse_args().seeds)
    report("star_draw", figures, targets)


if __name__ == "__main__":
    main()
