"""Seeds the global random generators of a trial's copies. Real members are never seeded."""

import random
import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

import numpy as np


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
                _reseed_at_first_parameter(module)

        vars(spec.loader)["exec_module"] = execute_and_seed
        return spec


def _reseed_at_first_parameter(torch: ModuleType) -> None:
    """Keep the initial weights from showing how many numbers the script has drawn before it made its model.

    After a random split, that is the exact number of rows. All members get these weights, and can guess the seed.
    """
    is_first = True

    def reseed(*_: object) -> None:
        nonlocal is_first
        seed = torch.initial_seed()
        if is_first and not torch.equal(torch.get_rng_state(), torch.Generator().manual_seed(seed).get_state()):
            torch.manual_seed(seed ^ 2**31)  # The same seed would repeat the numbers that the data has got.
        is_first = False

    torch.nn.modules.module.register_module_parameter_registration_hook(reseed)
