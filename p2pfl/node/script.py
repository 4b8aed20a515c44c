"""The former place of `p2pfl.script`; programs written for releases up to 0.6.0 may import its modules here."""

import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from p2pfl.core.former_paths import forward

__path__: list[str] = []


def _home(former: str) -> str:
    return "p2pfl.script" + former.removeprefix(__name__)


class _Forwarder(MetaPathFinder, Loader):
    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name.startswith(f"{__name__}.") and find_spec(_home(name)):
            return ModuleSpec(name, self, is_package=True)
        return None

    def exec_module(self, module: ModuleType) -> None:
        attribute, names = forward(module.__name__, _home(module.__name__))
        vars(module).update(__getattr__=attribute, __dir__=names)


sys.meta_path.append(_Forwarder())
