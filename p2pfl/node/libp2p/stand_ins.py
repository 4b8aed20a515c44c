"""Lets libp2p load without the packages that have no wheels for Python 3.14, and that the installer leaves out there.

libp2p imports them for secp256k1 identities and for UPnP. Members have Ed25519 keys, and p2pfl does not use UPnP.
"""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from typing import NoReturn

CLASSES = {"coincurve": ("PrivateKey", "PublicKey"), "miniupnpc": ("UPnP",)}
"""What libp2p takes from each package."""


def add_stand_ins() -> None:
    """Replace each missing package by a module whose classes raise `ImportError` when they are called."""
    for package, names in CLASSES.items():
        if package not in sys.modules and find_spec(package) is None:
            module = sys.modules[package] = module_from_spec(ModuleSpec(package, loader=None))
            for name in names:
                setattr(module, name, type(name, (), {"__module__": package, "__new__": _refuse}))


def _refuse(cls: type, *_arguments: object, **_options: object) -> NoReturn:
    raise ImportError(f"{cls.__module__} is not installed; it has wheels only up to Python 3.13", name=cls.__module__)
