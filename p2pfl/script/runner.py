"""Runs a script for `p2pfl run`, as `python SCRIPT` or `python -m MODULE` would, in an interpreter of its own."""

import atexit
import builtins
import gc
import os
import runpy
import signal
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.imports import without_collection
from p2pfl.node.disk.run_files import JOBS_FOLDER
from p2pfl.node.disk.script_life import live_until_exit
from p2pfl.script.libraries import import_leading, renew_multiprocessing
from p2pfl.script.member_seed import seed_script
from p2pfl.script.role import ALONE, FOLDER, JOB, PACK, Role, own_role
from p2pfl.script.trial.import_watch import ImportWatch
from p2pfl.script.workers import watch_workers

if TYPE_CHECKING:
    from p2pfl.script.trial.exiting import ForkExit

Script = Path | str
"""A file, the name of a module, or `JOB_SCRIPT`."""
JOB_SCRIPT = "{job.script}"
"""Stands for the script that each job carries."""
LAUNCHER = "P2PFL_LAUNCHER"
"""The environment variable with the id of the process that runs job after job. The script ends with that."""
ERROR_FILE = "P2PFL_ERROR_FILE"
"""The environment variable with the file in which that process looks for the error of p2pfl that ended the script."""
FORK_SERVER = "P2PFL_FORK_SERVER"
"""The environment variable that makes this process a trial's fork server, with the descriptor of its socket."""
_WATCH_SECONDS = 0.5


def command_for(script: Script, arguments: Sequence[str]) -> list[str]:
    """Return the command that runs a script. With -P, no file of the working folder takes the place of a module."""
    target = str(script.absolute()) if isinstance(script, Path) else script
    return [sys.executable, "-P", "-m", "p2pfl.script.runner", target, *arguments]


def folder_of(script: Script) -> Path:
    """Return the folder in which Python looks for a script's local modules."""
    return script.resolve().parent if isinstance(script, Path) else Path.cwd()


def with_hash_seed(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a script's environment, in which a set of classes or files has one order in trials and at all members."""
    return {**environment, "PYTHONHASHSEED": environment.get("PYTHONHASHSEED") or "0"}


def _main() -> None:
    del sys.argv[0]
    script = sys.argv[0]
    file = Path(script) if Path(script).is_absolute() else None
    folder = str(folder_of(file or script))
    role = own_role()
    sys.excepthook = partial(_report, role)
    atexit.register(gc.unfreeze)  # A frozen library may hold a file of the script, which only a collection closes.
    fork_exit = None
    if role is None:
        _prepare_member(folder, file)
    else:
        fork_exit = _prepare_copy(role, folder, file)
    try:
        _run(script, file)
    except SystemExit as error:
        if error.code:  # Python shows exit handlers every uncaught error but this one.
            sys.last_value = error
        if error.code not in (None, 0):
            raise
    if fork_exit is not None:
        fork_exit.end()


def _run(script: str, file: Path | None) -> None:
    """Run the script in a `__main__` that lasts until the exit.

    `runpy.run_path` drops its module. Python then collects a file that is still open before its buffer, which is lost.
    """
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    if file is None:
        _verify_exists(script)
        vars(runpy)["_run_module_as_main"](script)  # what `python -m` calls
    else:
        vars(main).update(__file__=script, __cached__=None)
        exec(compile(file.read_bytes(), script, "exec"), vars(main))  # noqa: S102 - the user's own script


def _prepare_member(folder: str, file: Path | None) -> None:
    if os.environ.get(JOB) and FOLDER in os.environ and ALONE not in os.environ:  # A script can fail before it joins.
        config = Path(os.environ[FOLDER])
        live_until_exit((config if config.is_dir() else config.parent) / JOBS_FOLDER / os.environ[JOB])
    seed_script()
    watch_workers()
    if PACK in os.environ:
        from p2pfl.script.sent_modules import use_sent_modules  # noqa: PLC0415 - only a carried script needs it

        use_sent_modules(file)
    else:
        sys.path.insert(0, folder)
    if launcher := os.environ.pop(LAUNCHER, None):
        threading.Thread(target=_end_with, args=(int(launcher),), daemon=True).start()
    with without_collection():  # This also keeps the libraries out of the searches for the script's objects.
        import_leading(file)
    renew_multiprocessing()


def _prepare_copy(role: Role, folder: str, file: Path | None) -> "ForkExit | None":
    """Make this process a trial's copy, and return its exit if it is a fork. In the server, each fork returns once."""
    from p2pfl.script.mistakes.written_files import report_to_launcher  # noqa: PLC0415 - only trials need it
    from p2pfl.script.trial.exiting import ForkExit  # noqa: PLC0415
    from p2pfl.script.trial.fork_server import ForkServer  # noqa: PLC0415 - imports numpy
    from p2pfl.script.trial.imported import note_at_exit  # noqa: PLC0415
    from p2pfl.script.trial.seeding import seed_generators, seeding_torch  # noqa: PLC0415

    # With unequal seeds, `random_split` would put one copy's test examples into another's training data.
    seed_generators(role.seed)
    sys.meta_path.insert(0, seeding_torch(role.seed, hides_draws=role.is_private))
    sys.path.insert(0, folder)
    started_as = os.getpid()
    if descriptor := os.environ.pop(FORK_SERVER, None):
        server = ForkServer(int(descriptor), role)
        import_leading(file)
        role = server.serve()
        sys.excepthook = partial(_report, role)
    if role.is_first:
        ImportWatch(role)
    threading.Thread(target=_end_with, args=(role.launcher,), daemon=True).start()
    report_to_launcher(role)
    note_at_exit(role)
    return None if os.getpid() == started_as else ForkExit()


def _verify_exists(module: str) -> None:
    """Refuse a missing module in one line. This imports its packages, so only the script's process can do it."""
    try:
        spec = find_spec(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):  # One of its packages imports something that is missing.
            raise
        spec = None
    if spec is None:
        raise InvalidConfig(f"-m {module}: there is no such module; start p2pfl run where python -m {module} works")


def _end_with(launcher: int) -> None:
    """Once the launcher is gone, kill this process, and the group that it leads, with the workers of its loaders."""
    while os.getppid() == launcher:
        time.sleep(_WATCH_SECONDS)
    kill = os.killpg if os.getpgrp() == os.getpid() else os.kill
    kill(os.getpid(), signal.SIGKILL)


def _report(role: Role | None, kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    """Print an error of p2pfl as one line, and any other with the traceback from the script's first frame on."""
    launching = (__file__, import_leading.__code__.co_filename, runpy.run_path.__code__.co_filename)
    while frames is not None and frames.tb_frame.f_code.co_filename in launching:
        frames = frames.tb_next
    if isinstance(error, P2pflError):
        sys.stderr.write(f"error: {error}\n")
        if path := os.environ.get(ERROR_FILE):
            with suppress(OSError):
                Path(path).write_text(str(error), "utf-8", "replace")
        if role is not None:
            role.tell("refused", reason=str(error), code=error.exit_code)
        return
    text = "".join(traceback.format_exception(kind, error, frames))
    sys.stderr.write(text)
    if role is not None:
        role.tell("crashed", traceback=text)


if __name__ == "__main__":
    _main()
