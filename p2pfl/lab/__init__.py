"""The simulator: runs scenarios of federated learning, sweeps over settings, and compares the results.

| file or folder | what is in it |
|---|---|
| `settings/` | the settings of a scenario, its file, and users' own classes that it names |
| `setup.py` | prepares a scenario for any engine, with the next four files |
| `scenario_task.py`, `scenario_partition.py` | its task and data; which peer has which examples |
| `scenario_optimizer.py`, `scenario_topology.py` | its optimizer and learning rate; its topology |
| `table_owners.py`, `held_out_shares.py` | whose each row of a pooled table is; each peer's own test examples |
| `attacks/` | what attackers send, and how they poison data |
| `simulate.py` | runs a scenario on one of the three engines below |
| `dense/`, `dense_run.py` | thousands of peers as stacked tensors; a scenario on this engine |
| `peers.py`, `simnet/` | real peers' protocol and trainers over a simulated network |
| `asynchronous.py` | AD-PSGD in virtual time |
| `exchange/`, `scenario_exchange.py` | how stacked peers average vectors, who takes part, and what that costs |
| `theory/` | schedules of mixing matrices, compressors and robust rules |
| `scenario_draft.py` | drafts a real charter from a scenario |
| `sweep.py`, `backends.py` | many runs, on all cores or a cluster |
| `results/` | a run's curves and its folder; tables and figures of several runs |
| `trials/` | replays the trials of scripts at real sites |
| `topology/` | what `p2pfl topology` computes, prints and draws |

This package exports what programs and users' own classes need; docs/simulation.md describes it.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.lab.attacks import Attack as Attack
    from p2pfl.lab.attacks import Scene as Scene
    from p2pfl.lab.dense.engine import Engine as Engine
    from p2pfl.lab.dense.experiment import Experiment as Experiment
    from p2pfl.lab.dense.mixing import Mixing as Mixing
    from p2pfl.lab.dense.sampling import Shares as Shares
    from p2pfl.lab.dense.sampling import Uniform as Uniform
    from p2pfl.lab.results.observing import RoundState as RoundState
    from p2pfl.lab.results.runs import open_runs as open_runs
    from p2pfl.lab.results.tidy import frame_of as frame_of
    from p2pfl.lab.settings.contracts import Partition as Partition
    from p2pfl.lab.settings.contracts import Topology as Topology
    from p2pfl.lab.settings.own_topology import schedule_of as schedule_of
    from p2pfl.lab.settings.rates import RateSchedule as RateSchedule
    from p2pfl.lab.settings.sites import Site as Site
    from p2pfl.lab.theory.catalog import schedule as schedule
    from p2pfl.lab.theory.compress import Compressor as Compressor
    from p2pfl.lab.theory.robust import Pool as Pool
    from p2pfl.lab.theory.robust import Rule as Rule
    from p2pfl.learning.algorithms import Algorithm as Algorithm
    from p2pfl.learning.algorithms import LocalSgd as LocalSgd
    from p2pfl.learning.algorithms import State as State
    from p2pfl.learning.algorithms.engine import LocalWork as LocalWork
    from p2pfl.learning.algorithms.engine import Request as Request
    from p2pfl.learning.space import Space as Space

_HOMES = {
    "Algorithm": "p2pfl.learning.algorithms",
    "Attack": "p2pfl.lab.attacks",
    "Compressor": "p2pfl.lab.theory.compress",
    "Engine": "p2pfl.lab.dense.engine",
    "Experiment": "p2pfl.lab.dense.experiment",
    "LocalSgd": "p2pfl.learning.algorithms",
    "LocalWork": "p2pfl.learning.algorithms.engine",
    "Mixing": "p2pfl.lab.dense.mixing",
    "Partition": "p2pfl.lab.settings.contracts",
    "Pool": "p2pfl.lab.theory.robust",
    "RateSchedule": "p2pfl.lab.settings.rates",
    "Request": "p2pfl.learning.algorithms.engine",
    "RoundState": "p2pfl.lab.results.observing",
    "Rule": "p2pfl.lab.theory.robust",
    "Scene": "p2pfl.lab.attacks",
    "Shares": "p2pfl.lab.dense.sampling",
    "Site": "p2pfl.lab.settings.sites",
    "Space": "p2pfl.learning.space",
    "State": "p2pfl.learning.algorithms",
    "Topology": "p2pfl.lab.settings.contracts",
    "Uniform": "p2pfl.lab.dense.sampling",
    "frame_of": "p2pfl.lab.results.tidy",
    "open_runs": "p2pfl.lab.results.runs",
    "schedule": "p2pfl.lab.theory.catalog",
    "schedule_of": "p2pfl.lab.settings.own_topology",
}

__all__ = list(_HOMES)


def __getattr__(name: str) -> Any:
    # Importing torch takes seconds, which many commands do not need.
    if name in _HOMES:
        return getattr(import_module(_HOMES[name]), name)
    raise AttributeError(f"module 'p2pfl.lab' has no attribute {name!r}")
