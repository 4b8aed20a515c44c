"""The real package `flwr`. `test_frameworks` runs this file in an environment that has it."""

import flwr.client
import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.flower_app import FlowerApp
from p2pfl.learning.task import load_task
from tests.models.joining import banks, rounds_that_add
from tests.models.members import EXAMPLES

APP_AS_TASK = f"""
import runpy, p2pfl
flower = runpy.run_path({str(EXAMPLES / "frameworks" / "flower_app.py")!r})

class Digits(p2pfl.FlowerTask):
    def model(self):
        return flower["network"]()

    def client(self, settings):
        return flower["app"]

    def run_config(self):
        return {{"local-epochs": 1}}

    def fit_config(self, round):
        return {{"lr": 0.05}}
"""


def simulated(source):
    averaging = {"topology": "groups", "masks": "on"}
    scenario = p2pfl.Scenario(
        peers=3, seeds=(0,), engine="simnet", data={"task": source}, training={"rounds": 3}, averaging=averaging
    )
    return p2pfl.simulate(scenario).evaluated


def test_a_numpy_client_trains_among_masked_peers():
    source = f"{EXAMPLES / 'loops' / 'with_flower.py'}:Digits"
    assert isinstance(load_task(source, EXAMPLES).task.client({}), flwr.client.Client)
    assert simulated(source).accuracy.iloc[-1] > 0.8


def test_an_app_trains_among_masked_peers(tmp_path):
    (tmp_path / "task.py").write_text(APP_AS_TASK)
    assert simulated(f"{tmp_path / 'task.py'}:Digits").eval_acc.iloc[-1] > 0.7


def test_an_app_gets_its_configs_and_after_a_restart_its_state(tmp_path, act):
    act(rounds_that_add(1, []))
    app = ClientApp()
    seen = []

    @app.train()
    def train(message, context):
        calls = context.state.config_records.setdefault("own", ConfigRecord({"calls": 0}))
        (weight,) = message.content["arrays"].to_numpy_ndarrays()
        seen.append((message.content["config"]["server-round"], calls["calls"], weight[0]))
        assert (context.run_config, context.node_config["id"], message.content["config"]["lr"]) == ({"a.b": 1}, 2, 3)
        if len(seen) in (2, 4):
            raise InterruptedError
        calls["calls"] += 1
        return Message(RecordDict({"arrays": ArrayRecord([weight + 0.5]), "m": MetricRecord()}), reply_to=message)

    folder = banks(tmp_path, {"weight": np.zeros(1)})[0]
    configs = {"run_config": {"a": {"b": 1}}, "node_config": {"id": 2}, "train_config": {"lr": 3}}
    for _ in range(2):
        with pytest.raises(InterruptedError):
            p2pfl.join_flower(folder, app, {"weight": np.ones(1)}, **configs)
    assert seen == [(1, 0, 0), (2, 1, 1.5), (2, 1, 1.5), (3, 2, 3)]


@pytest.mark.parametrize(
    ("reply", "told"),
    [
        (Error(0, "no data"), "could not train: no data"),
        (RecordDict(), "replied with 0 ArrayRecords"),
        (RecordDict({"arrays": ArrayRecord([np.zeros(1)])}), r"the shape \[1\] for weight \[2\]"),
        (RecordDict({"arrays": ArrayRecord([np.zeros(2)] * 2)}), "only one of the model and the Flower app's reply"),
    ],
)
def test_a_reply_without_the_model_is_refused(reply, told):
    app = ClientApp()
    app.train()(lambda message, _: Message(reply, reply_to=message))
    with pytest.raises(InvalidConfig, match=told):
        FlowerApp(app, {}, {}).train({"weight": np.zeros(2)}, 0, {})


def test_an_app_with_a_client_fn_is_refused():
    with pytest.raises(InvalidConfig, match="has no function with @app"):
        FlowerApp(ClientApp(client_fn=lambda context: None), {}, {})
