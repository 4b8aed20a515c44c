"""Seeds the global random generators of a trial's copies. Real members are never seeded."""

import random
import sys
from functools import wraps
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

import numpy as np
import rich.style  # noqa: F401 - many libraries import it, and it then draws a number, which must precede the seeding


def seed_generators(seed: int) -> None:
    """Seed Python's and numpy's generators, and torch's if it is imported."""
    random.seed(seed)
    np.random.seed(seed)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)


class SeedsTorch:
    """An entry of `sys.meta_path` that seeds torch when the script imports it.

    Importing it sooner would bypass the environment variables that a script sets first, and burden other frameworks.
    """

    def __init__(self, seed: int, *, hides_draws: bool = False) -> None:
        self._seed = seed
        self._hides_draws = hides_draws
        self._is_searching = False

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        """Return torch's own spec, with a loader that also seeds; None for other modules."""
        if name != "torch" or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_seed(module: ModuleType) -> None:
            execute(module)
            module.manual_seed(self._seed)
            if self._hides_draws:
                _reseed_for_each_layer(module)

        vars(spec.loader)["exec_module"] = execute_and_seed
        return spec


def _reseed_for_each_layer(torch: ModuleType) -> None:
    """Keep the initial weights from showing how many numbers the script has drawn before it made a layer.

    After a random split, that is the exact number of rows. All members get these weights, and can guess the seed.
    """
    initialize = torch.nn.Module.__init__

    def reseed(*_: object) -> None:
        torch.manual_seed(int(np.random.SeedSequence(torch.initial_seed()).generate_state(1)[0]))

    @wraps(initialize)
    def reseed_and_initialize(layer: object, *args: object, **kwargs: object) -> None:
        # `nn.Parameter(torch.randn(...))` draws before it is registered. Torch's transforms may be made for each row.
        if type(layer).__module__.partition(".")[0] not in ("torch", "torchaudio", "torchvision"):
            reseed()
        initialize(layer, *args, **kwargs)

    torch.nn.Module.__init__ = reseed_and_initialize
    torch.nn.modules.module.register_module_parameter_registration_hook(reseed)
