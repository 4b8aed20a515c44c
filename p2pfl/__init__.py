"""Peer-to-peer, decentralized federated learning. docs/design/architecture.md has the layers of the package."""

import sys
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from p2pfl.core.extras import missing_extra

if TYPE_CHECKING:
    from p2pfl.lab.results.runs import Run as Run
    from p2pfl.lab.settings.scenario import Scenario as Scenario
    from p2pfl.lab.simulate import simulate as simulate
    from p2pfl.learning.flower import FlowerTask as FlowerTask
    from p2pfl.learning.loading.notebook import save_task as save_task
    from p2pfl.learning.task import Data as Data
    from p2pfl.learning.task import Examples as Examples
    from p2pfl.learning.task import LoopTask as LoopTask
    from p2pfl.learning.task import Task as Task
    from p2pfl.learning.tasks.images import ImageFolder as ImageFolder
    from p2pfl.models.export import export as export
    from p2pfl.node.consortium.client import Consortium as Consortium
    from p2pfl.script.callbacks.hugging_face import HuggingFaceCallback as HuggingFaceCallback
    from p2pfl.script.callbacks.lightning import LightningCallback as LightningCallback
    from p2pfl.script.flower import join_flower as join_flower
    from p2pfl.script.inputs.relabel import relabel as relabel
    from p2pfl.script.job_parameters import parameters as parameters
    from p2pfl.script.joined import Joined as Joined
    from p2pfl.script.joined import join as join
    from p2pfl.script.partitioning import partition as partition
    from p2pfl.script.saving import save_model as save_model
    from p2pfl.script.sharing.statistics import fit as fit
    from p2pfl.script.sharing.statistics import secure_sum as secure_sum
    from p2pfl.script.sharing.union import union as union
    from p2pfl.script.stops import allow as allow
    from p2pfl.script.warning import ScriptWarning as ScriptWarning

__version__ = version("p2pfl-mesh")
__all__ = [
    "Consortium",
    "Data",
    "Examples",
    "FlowerTask",
    "ImageFolder",
    "Joined",
    "LoopTask",
    "Run",
    "Scenario",
    "ScriptWarning",
    "Task",
    "__version__",
    "allow",
    "export",
    "fit",
    "join",
    "join_flower",
    "parameters",
    "partition",
    "relabel",
    "save_model",
    "save_task",
    "secure_sum",
    "simulate",
    "union",
]

_HOMES = {
    "Consortium": "p2pfl.node.consortium.client",
    "export": "p2pfl.models.export",
    "Data": "p2pfl.learning.task",
    "Examples": "p2pfl.learning.task",
    "Task": "p2pfl.learning.task",
    "LoopTask": "p2pfl.learning.task",
    "FlowerTask": "p2pfl.learning.flower",
    # These two are not in `__all__`, so that `import *` works without their libraries.
    "HuggingFaceCallback": "p2pfl.script.callbacks.hugging_face",
    "LightningCallback": "p2pfl.script.callbacks.lightning",
    "Joined": "p2pfl.script.joined",
    "join": "p2pfl.script.joined",
    "join_flower": "p2pfl.script.flower",
    "parameters": "p2pfl.script.job_parameters",
    "partition": "p2pfl.script.partitioning",
    "relabel": "p2pfl.script.inputs.relabel",
    "union": "p2pfl.script.sharing.union",
    "save_model": "p2pfl.script.saving",
    "fit": "p2pfl.script.sharing.statistics",
    "secure_sum": "p2pfl.script.sharing.statistics",
    "allow": "p2pfl.script.stops",
    "ScriptWarning": "p2pfl.script.warning",
    "ImageFolder": "p2pfl.learning.tasks.images",
    "Run": "p2pfl.lab.results.runs",
    "Scenario": "p2pfl.lab.settings.scenario",
    "save_task": "p2pfl.learning.loading.notebook",
    "simulate": "p2pfl.lab.simulate",
}


if "multiprocessing.spawn" in sys.modules:  # A script's worker may fail before it reaches any of these names.
    import_module("p2pfl.script.main_guard").watch_own_start()


def __dir__() -> list[str]:
    # `help` and `inspect` get each listed name, which fails for a callback whose library is missing.
    libraries = {"HuggingFaceCallback": "transformers", "LightningCallback": "lightning"}
    callbacks = [name for name, library in libraries.items() if find_spec(library)]
    return [*__all__, *callbacks]


def __getattr__(name: str) -> Any:
    # Importing torch takes seconds, which `p2pfl --help` does not need.
    if name in _HOMES:
        try:
            return getattr(import_module(_HOMES[name]), name)
        except ModuleNotFoundError as error:
            if (how := missing_extra(error)) is None:
                raise
            raise ModuleNotFoundError(f"p2pfl.{name}: {how}", name=error.name) from None
    raise AttributeError(f"module 'p2pfl' has no attribute {name!r}")
