"""Logs when a member's processes are in each stage of a round. Python imports this file if its folder is on the path.

Each call appends a line of JSON to the file that `STAGES_FILE` names. A stage that a release lacks is left out.
"""

import json
import os
import re
import sys
import time
from collections.abc import Callable
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

_SCRIPT = "p2pfl.node.jobs.training.script"
STAGES = {
    "p2pfl.script.torch_weights": {
        "TorchWeights.read": "script: read the weights",
        "TorchWeights.kept_state": "script: encode keep",
        "TorchWeights.write": "script: load the average",
        "TorchWeights.add_outer_step": "script: load the start",
        "TorchWeights.metrics": "script: evaluate=",
    },
    "p2pfl.learning.adam_moments": {"SharedMoments.send": "script: read moments"},
    f"{_SCRIPT}.channel": {"Channel.send": "send to the script or its peer"},
    f"{_SCRIPT}.checks": {"ScriptChecks.after_round": "check the update"},
    f"{_SCRIPT}.steps": {"ScriptSteps._vector": "make the vector"},
    "p2pfl.learning.trainers.sum_encoding": {"SumEncoding.sent": "encode the vector"},
    "p2pfl.learning.algorithms.spectral": {"Spectral._started": "spectral"},
    "p2pfl.crypto.masking.masked_vector": {"MaskedVector.block_into": "mask a chunk"},
    "p2pfl.node.driver": {"Driver.bulk": "a chunk has arrived"},
    "p2pfl.node.disk.kept_file": {"KeptFile.receive": "write a state", "KeptFile.make_durable": "sync a state"},
    "p2pfl.node.disk.checkpoints": {"Checkpoints._write_checkpoint": "checkpoint"},
}
"""By module and method, the name of its stage."""


def _logged(function: Callable[..., Any], stage: str) -> Callable[..., Any]:
    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        began = time.monotonic()
        result = function(*arguments, **options)
        written = int(re.findall(r"(?m)^write_bytes: (\d+)", Path("/proc/self/io").read_text())[0])
        line = {"stage": stage, "began": began, "ended": time.monotonic(), "written": written}
        with Path(os.environ["STAGES_FILE"]).open("a") as file:
            file.write(json.dumps(line) + "\n")
        return result

    return call


def _instrument(module: ModuleType) -> None:
    for name, stage in STAGES[module.__name__].items():
        owner, method = name.split(".")
        kind = getattr(module, owner)
        function = vars(kind).get(method)
        if isinstance(function, classmethod):
            setattr(kind, method, classmethod(_logged(function.__func__, stage)))
        elif function is not None:
            setattr(kind, method, _logged(function, stage))


class _Finder:
    """Instruments a module when it is imported, since importing it earlier would change the process."""

    def find_spec(self, name: str, path: Any, _: object = None) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(name, path) if name in STAGES else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_instrument(module: ModuleType) -> None:
                execute(module)
                _instrument(module)

            spec.loader.exec_module = execute_and_instrument
        return spec


if "STAGES_FILE" in os.environ:
    sys.meta_path.insert(0, _Finder())
