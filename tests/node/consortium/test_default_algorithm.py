"""A job on a masked graph corrects drift by default, but only where that helps and all members can."""

import re

import pytest

from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.charter.inherited_clip import changes_of_updates
from p2pfl.node.jobs.training.drift import CORRECTED, CORRECTION, UNCORRECTED
from p2pfl.web.language import reword
from tests.living import make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.proposing import propose
from tests.node.consortium.sharing import finish, trial_in

SGD = {"trains_with_sgd": True}
ADAM = {"training": {"share_moments": True}}
FEDAVG = {"training": {"algorithm": "fedavg"}}
OWN_MOMENTS = {"training": {"share_moments": False}}
TASK = """
import torch
from p2pfl.learning.tasks.digits import Digits

class Own(Digits):
    def data(self, settings):
        return super().data({})

    def optimizer(self, parameters):
        return torch.optim.OPTIMIZER(parameters, lr=0.1)
"""


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, charter=ConsortiumCharter(name="banks", forwarding=True)))


def ring(folder, script):
    return trial_in(folder, averaging={"topology": "ring"}, **script)


@pytest.mark.parametrize(
    ("script", "changes", "note"),
    [
        (SGD, {}, CORRECTED),
        (SGD, {"averaging": {"join": False}}, CORRECTED),
        (ADAM, {}, CORRECTED),
        (ADAM, OWN_MOMENTS, UNCORRECTED),
        ({}, {}, UNCORRECTED),
        (SGD, FEDAVG, None),
        (SGD, {"topology": "complete"}, None),
        (SGD, {"averaging": {"masks": "off"}}, None),
        (SGD | {"epsilon": 3}, {}, None),
    ],
)
def test_a_new_job(banks, tmp_path, script, changes, note):
    _, charter, told = propose(banks, like=ring(tmp_path, script), **changes)
    assert charter.training.traits.corrects_drift == (note == CORRECTED)
    assert next((line for line in told.splitlines() if "drift" in line), None) == (note and note.format(CORRECTION))
    assert not re.search(r"[a-z]+ [a-z]+", reword("zh", note or "").replace("--set ", ""))


@pytest.mark.parametrize("again", ["like", "continues"])
@pytest.mark.parametrize(
    ("script", "changes", "is_corrected"),
    [
        (SGD, {}, True),
        (SGD, {"epsilon": 3}, False),
        ({"training": {"share_moments": True, "algorithm": "fedavg"}}, {}, False),
    ],
)
def test_a_later_job_keeps_the_choice_where_it_still_suits(banks, tmp_path, again, script, changes, is_corrected):
    earlier = finish(banks, propose(banks, like=ring(tmp_path, script))[0])
    _, charter, told = propose(banks, **{again: earlier.id}, **changes)
    assert charter.training.traits.corrects_drift == is_corrected
    assert "exact-diffusion" in told


@pytest.mark.parametrize("optimizer", ["SGD", "Adam"])
def test_a_task_shows_its_optimizer(banks, tmp_path, optimizer):
    (tmp_path / "own.py").write_text(TASK.replace("OPTIMIZER", optimizer))
    _, charter, _ = propose(banks, task=f"{tmp_path}/own.py:Own", topology="ring")
    assert charter.training.traits.corrects_drift == (optimizer == "SGD")


def test_the_default_does_not_cost_a_job_the_clip_norm_of_its_trial():
    assert not changes_of_updates(TrainingTerms(algorithm="exact-diffusion"), TrainingTerms())
