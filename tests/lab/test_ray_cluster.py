"""A sweep on a cluster of two Ray nodes, which docs/simulation.md describes for several machines."""

import importlib.util
import subprocess
import sys

import pytest

PROGRAM = """
import os, sys
from pathlib import Path

os.environ |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64, "RAY_USAGE_STATS_ENABLED": "0"}
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # All sockets are on the loopback interface.
import ray
from ray.cluster_utils import Cluster

from p2pfl.lab.settings.scenario_files import load
from p2pfl.lab.sweep import sweep, varied

def node(state):
    return {"node": int(ray.get_runtime_context().get_node_id()[:8], 16)}

cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False})
cluster.add_node(num_cpus=1)
assert cluster.address.startswith("127.0.0.1:")
cluster.wait_for_nodes()
try:
    small = ["sweep={}", "seeds=[0]", "peers=4", "training.rounds=200", "evaluation.times=2", "data.partition=iid"]
    asked = varied(load("churn", small), ["averaging.topology=['ring', 'complete', 'path', 'star']"])
    folder = Path(sys.argv[1])
    far = sweep(asked, folder / "far", backend="ray", address=cluster.address, observe=node)
    near = sweep(asked, folder / "near", jobs=1)
    assert not far.failures, far.failures
    assert len({run.frame["node"].iloc[0] for run in far.runs}) == 2, "one node did all the work"
    for one, other in zip(far.runs, near.runs, strict=True):
        assert one.frame.drop(columns="node").equals(other.frame)
finally:
    cluster.shutdown()
"""


@pytest.mark.timeout(300)
@pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="needs the extra ray")
def test_two_nodes_share_a_sweep_and_change_no_result(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM, str(tmp_path)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
