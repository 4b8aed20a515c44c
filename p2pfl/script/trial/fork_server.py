"""Imports a script's libraries once, and forks a trial's copies.

Importing torch takes seconds, and a trial of four peers starts nine copies, one after another. So this process repeats
the imports that the first copy reports. Each fork then runs the whole script, and exits as any interpreter does, which
a child of `multiprocessing` would not. If the imports leave something that forks must not share, the server ends, and
the trial starts fresh processes.
"""

import gc
import json
import os
import random
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from p2pfl.script.role import Role
from p2pfl.script.trial.import_watch import changed_variable, is_beside_script
from p2pfl.script.trial.seeding import seed_generators

_NOT_FORK_SAFE = frozenset({"grpc", "jax", "mpi4py", "tensorflow"})
"""These have native threads or connections. A library may import one, as `torch.utils.tensorboard` does."""
_ALLOCATOR_THREAD = b"jemalloc_bg_thd\n"
"""pandas starts it through pyarrow. jemalloc takes its own locks around a fork, and the child goes on without it."""


def serve(descriptor: int, seed: int) -> Role:
    """Answer the launcher's requests on a socket. Returns only in a forked copy, with its role."""
    environment = dict(os.environ)
    modules = set(sys.modules)
    files = _open_files()
    gc.disable()  # Imports make hardly any garbage.
    with socket.socket(fileno=descriptor) as launcher, launcher.makefile() as requests, suppress(ConnectionError):
        for request in map(json.loads, requests):
            match request["do"]:
                case "import":
                    with suppress(ModuleNotFoundError):  # The script may have a fallback.
                        import_module(request["module"])
                case "fork":
                    # A GPU's driver, which does not survive a fork, keeps its device files open.
                    if _open_files() != files or not _can_fork(set(sys.modules) - modules, seed):
                        break
                    gc.freeze()  # Else each copy's first collection would duplicate the libraries' memory.
                    sys.stdout.flush()
                    if (pid := os.fork()) == 0:
                        return _become_copy(request, environment)
                    launcher.sendall(f"{pid}\n".encode())
                case "wait":
                    pid, status = os.waitpid(request["pid"], request["options"])
                    code = os.waitstatus_to_exitcode(status) if pid else None
                    launcher.sendall(f"{json.dumps(code)}\n".encode())
    os._exit(0)


def _open_files() -> set[Path]:
    return set(Path("/proc/self/fd").iterdir())


def _can_fork(imported: set[str], seed: int) -> bool:
    if imported & _NOT_FORK_SAFE or any(map(is_beside_script, imported)) or _has_lasting_threads():
        return False
    # If an import has drawn numbers, the script would get other ones here than in the first copy.
    states = _generator_states()
    seed_generators(seed)
    return states == _generator_states()


def _has_lasting_threads() -> bool:
    """Return whether another thread, of Python or native, runs during a fork. A copy could wait for it forever."""
    if _count_threads() == 1:
        return False
    # numpy's OpenBLAS ends its threads before each fork, and starts them again on demand. Only a fork shows that.
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.kill(pid, signal.SIGKILL)  # It may hang in a library's handler.
    os.waitpid(pid, 0)
    return _count_threads() > 1


def _count_threads() -> int:
    count = 0
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # It has just ended.
            count += (thread / "comm").read_bytes() != _ALLOCATOR_THREAD
    return count


def _generator_states() -> tuple[object, ...]:
    of_torch = sys.modules["torch"].get_rng_state().tolist() if "torch" in sys.modules else None
    return random.getstate(), [np.asarray(part).tolist() for part in np.random.get_state()], of_torch


def _become_copy(request: Mapping[str, Any], environment: dict[str, str]) -> Role:
    role = Role(**request["role"])
    os.setsid()
    with Path(request["log"]).open("wb") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    os.environ.update(role.environment())
    sys.argv[:] = request["command"][len(sys.orig_argv) - len(sys.argv) :]
    sys.orig_argv[:] = request["command"]
    seed_generators(role.seed)  # `random` reseeds itself in a fork.
    gc.enable()

    # On import, `multiprocessing` has drawn a key, and noted the main module for the objects of spawned workers.
    if "multiprocessing" in sys.modules:
        sys.modules["multiprocessing"].current_process().authkey = os.urandom(32)
        main = sys.modules["__mp_main__"] = ModuleType("__mp_main__")
        vars(main)["__getattr__"] = lambda name: getattr(sys.modules["__main__"], name)

    pid = os.getpid()
    folder = Path.cwd()

    def restart_if_unlike_first(event: str, arguments: tuple[Any, ...]) -> None:
        """One site may set a variable that the first did not, for a library which is already imported here."""
        name = changed_variable(event, arguments)
        if name is None or name in request["variables"] or os.getpid() != pid:
            return
        if not role.is_open("sum") and not role.is_open("join"):
            os.chdir(folder)
            os.execve(sys.executable, request["command"], environment | role.environment())  # noqa: S606

    sys.addaudithook(restart_if_unlike_first)
    return role
