"""A scenario's rates for each peer, resets and outages."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, validate
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.simulate import simulate

PAIR = {
    "peers": 2, "seeds": [0], "training": {"rounds": 2, "local_steps": 1}, "averaging": {"topology": "complete"},
    "cost": {"latency": 0.001},
}  # fmt: skip


def scenario(**values):
    return validate(Scenario, merged(PAIR, values), "test")


def seconds(**values):
    return simulate(scenario(**values)).frame["modelled_seconds"].iloc[-1]


def test_thin_and_unsteady_links_take_their_time():
    thin = {"upload": [2000.0, 2000.0]}
    steady = seconds(cost=thin)
    assert seconds(cost={"download": [4000.0, 4000.0]}) == pytest.approx(steady / 2, rel=0.05)
    once = {"unsteady": 1, "every": 0.8 * steady}
    assert seconds(cost=thin, faults=once | {"outage": 7.0}) == pytest.approx(steady + 7, rel=0.02)
    # The reset costs the 60 % of the second model that had passed.
    assert seconds(cost=thin, faults=once) == pytest.approx(1.3 * steady, rel=0.1)


def test_links_need_their_peers_and_the_engine_simnet():
    with pytest.raises(InvalidConfig, match=r"cost.upload is for 3 peers, and there are 2"):
        scenario(cost={"upload": [1e6] * 3})
    with pytest.raises(InvalidConfig, match=r"faults.unsteady: the engine dense does not simulate it"):
        seconds(engine="dense", faults={"unsteady": 1})
