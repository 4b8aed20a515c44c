"""What a script's peer sends, takes back and stores."""

import tempfile
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl.learning.task import make_model, read_data
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.vector import load_model, save_model
from p2pfl.node.disk.federation import open_federation
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.disk.start_file import add_constants, add_tied_names
from p2pfl.node.jobs.training.member_data import trainer_of
from p2pfl.node.jobs.training.script.link import ScriptLink
from p2pfl.node.jobs.training.script.messages import Hello, TrainAnswer
from p2pfl.node.jobs.training.script.task import JoinedScript, saved_names
from p2pfl.report.peer_run import task_of
from p2pfl.script.links.peer_link import PeerLink
from tests.models.joining import banks

CONSTANTS = ["base", "packed"]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    model = nn.Module()
    model.base = nn.Parameter(torch.ones(300_000), requires_grad=False)
    model.packed = nn.Parameter(torch.ones(4, 1, dtype=torch.uint8), requires_grad=False)
    model.scale = nn.Parameter(torch.tensor(1.0).bfloat16())
    model.register_buffer("count", torch.tensor(0))
    model.register_buffer("lowest", torch.tensor(torch.inf))
    return open_home(banks(tmp_path_factory.mktemp("banks"), model)[0])


def joined(home, script=None, constants=CONSTANTS):
    """Return a peer's task, and its link to a function from tensors to tensors."""

    def ask(request, _):
        trained = script({name: tensor_of(raw) for name, raw in request.tensors.items()})
        return TrainAnswer(None, {name: raw_of(tensor) for name, tensor in trained.items()}, [bytearray()])

    link = Mock(hello=Hello(None, False, {}, constants=constants), ask=Mock(side_effect=ask))
    link.__class__ = ScriptLink
    link.state_folder = Path(tempfile.mkdtemp(dir=home.charter_path.parent), "state")
    task = JoinedScript(open_federation(home.charter_path).task.task)
    task.accept_hello(link.hello, link)
    return task, link


def run(steps, value=1.0):
    return steps.run(np.float32([value]), 0, Mock(), Mock()).vector.item()


@pytest.mark.parametrize(("dtype", "step"), [(torch.float32, 1e-5), (torch.bfloat16, 0.25), (torch.float16, 0.25)])
def test_no_dtype_rounds_the_average_or_the_update(home, dtype, step):
    task, _ = joined(home, lambda tensors: {"scale": tensors["scale"].to(dtype) + step})
    steps = task.make_steps(1)
    assert run(steps, run(steps, 1.0001)) == pytest.approx(1.0001 + 2 * step, abs=3e-7)


def test_constants_are_neither_sent_nor_stored_but_a_members_own_tensors_are(home):
    task, link = joined(home, lambda tensors: {"count": tensors["count"] + 1, "lowest": torch.tensor(3.0)})
    steps, restarted = task.make_steps(1), task.make_steps(1)
    assert list(steps.state()["held"]) == ["count"]
    run(steps)
    assert link.ask.call_args.args[0].tensors.keys() == {"scale", "count", "lowest"}
    as_under_0_4_0 = steps.state()
    as_under_0_4_0["held"]["packed"] = torch.ones(4, 1, dtype=torch.uint8)
    restarted.restore(as_under_0_4_0, Mock())
    assert restarted.state()["held"] == {"count": 1, "lowest": 3}
    with pytest.raises(ValueError, match="other tensors"):
        restarted.restore({"loop": {}, "held": {}}, Mock())


def test_a_script_without_the_start_file_gets_the_constants_and_is_refused_once_if_it_changes_one(home):
    changes = iter((1, 0))
    task, link = joined(home, lambda tensors: tensors | {"base": tensors["base"] + next(changes)}, constants=())
    assert run(task.make_steps(1)) == 1
    (refusal,) = link.refuse.call_args_list
    assert "has changed base" in refusal.args[0]
    assert saved_names(task, make_model(task)) is None


def test_a_result_lacks_large_constants_and_its_readers_add_them(home):
    task, _ = joined(home)
    model = make_model(task)
    model.scale.data += 1
    home.run_path.mkdir(exist_ok=True)
    path = home.run_path / MODEL_FILE
    save_model(path, model, {}, only=saved_names(task, model))
    assert path.stat().st_size < 1000
    federation = open_federation(home.charter_path)
    exported = make_model(task_of(federation, home))
    load_model(path, exported)
    last = PeerLink(Mock(home=lambda: home)).load_last_average(Mock())
    of_script = {name: tensor_of(raw) for name, raw in last.items()}
    add_constants(federation.model_path, path)
    for whole in (exported.state_dict(), of_script, load_file(path)):
        torch.testing.assert_close(dict(whole), dict(model.state_dict()), rtol=0, atol=0)


def test_a_result_with_tied_weights_loads_into_the_scripts_model(tmp_path):
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3))
    model[1].weight = model[0].weight
    task, _ = joined(open_home(banks(tmp_path, model)[0]), constants=())
    path = tmp_path / "result.safetensors"
    save_model(path, make_model(task), {})
    assert "1.weight" not in load_file(path)
    add_tied_names(path)
    torch.testing.assert_close(load_file(path), dict(model.state_dict()), rtol=0, atol=0)


def test_a_scripts_peer_ignores_the_device(home):
    task, _ = joined(home)
    charter = open_federation(home.charter_path).charter
    assert trainer_of(Mock(config=Mock(device="cuda:99")), charter, task, read_data(task, {})).model.scale.is_cpu
