"""Small scenarios and sweeps, and what the lab's commands print."""

import io

from rich.console import Console

from p2pfl.core.settings import validate
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.topology.report import TopologyReport
from p2pfl.lab.topology.schedule_report import ScheduleReport
from p2pfl.lab.topology.text import render_schedule, render_topology

PEERS, PARAMETERS = 6, 4810
OWNED_TASK = """
import torch
import p2pfl

class Owned(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(1, %d, bias=False)

    def data(self, settings):
        owners = list(settings["owners"])
        examples = p2pfl.Examples(torch.ones(len(owners), 1), 3.0 ** torch.arange(len(owners))[:, None])
        return p2pfl.Data(examples, examples, owners=owners, test_owners=owners)

    def loss(self, outputs, targets):
        return (outputs - targets).square().mean() / 2

    def metrics(self, outputs, targets):
        return {}
"""


def scenario(**values):
    """A small one, with what is given put into its tables."""
    settings = {
        "peers": PEERS, "training": {"rounds": 6, "batch_size": 8}, "averaging": {"topology": "ring"},
        "evaluation": {"times": 4, "peers": PEERS},
    }  # fmt: skip
    for key, value in values.items():
        settings[key] = settings.get(key, {}) | value if isinstance(value, dict) else value
    return validate(Scenario, settings, "test")


def swept(**lists):
    return validate(
        Scenario,
        {
            "name": "small", "peers": 5, "seeds": [0, 1], "training": {"rounds": 3, "batch_size": 8},
            "averaging": {"topology": "ring"}, "evaluation": {"times": 4, "peers": 3},
            "sweep": {key.replace("__", "."): value for key, value in lists.items()},
        },
        "test",
    )  # fmt: skip


def printed(report: TopologyReport | ScheduleReport, width: int = 200, *, has_details: bool = True) -> str:
    console = Console(file=io.StringIO(), width=width, highlight=False)
    if isinstance(report, TopologyReport):
        console.print(render_topology(report, has_details=has_details))
    else:
        console.print(render_schedule(report))
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert isinstance(text, str)
    return text
