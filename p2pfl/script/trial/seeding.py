"""Seeds the global random generators of a trial's copies. For real members, see `member_seed.py`."""

import random
import sys
from functools import wraps
from types import ModuleType

import numpy as np
import rich.style  # noqa: F401 - many libraries import it, and it then draws a number, which must precede the seeding

from p2pfl.script.after_import import AfterImport


def seed_generators(seed: int) -> None:
    """Seed Python's and numpy's generators, and torch's if it is imported."""
    random.seed(seed)
    np.random.seed(seed)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)


def seeding_torch(seed: int, *, hides_draws: bool = False) -> AfterImport:
    """Return an entry of `sys.meta_path` that seeds torch when the script imports it."""

    def seed_torch(torch: ModuleType) -> None:
        torch.manual_seed(seed)
        if hides_draws:
            _reseed_for_each_layer(torch)

    return AfterImport("torch", seed_torch)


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
