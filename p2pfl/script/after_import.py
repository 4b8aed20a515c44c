"""Acts on a module when the script imports it.

Importing it sooner would bypass the environment variables that a script sets first, and burden other frameworks.
"""

from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType


class AfterImport:
    """An entry of `sys.meta_path` that calls `action` with the module of this `name`, once that has been executed."""

    def __init__(self, name: str, action: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._action = action
        self._is_searching = False

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        """Return the module's own spec, with a loader that also acts; None for other modules."""
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_act(module: ModuleType) -> None:
            execute(module)
            self._action(module)

        vars(spec.loader)["exec_module"] = execute_and_act
        return spec
