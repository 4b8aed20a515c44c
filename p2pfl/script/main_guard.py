"""Says that a script needs `if __name__ == "__main__":`. Only its worker learns that, and then dies.

The script itself sees no more than a broken pipe. So the worker tells the trial, or else the script's record.
"""

import sys
from functools import partial
from traceback import walk_tb
from types import TracebackType

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.role import own_role
from p2pfl.script.workers import Hook, is_repeating, is_starting_worker, tell_refusal, watch_workers

NEEDS_GUARD = (
    "a worker of a DataLoader or of multiprocessing imports the script, and would run all of it again; put "
    'p2pfl.join, the training and all other use of workers under `if __name__ == "__main__":`, or set num_workers=0'
)


def verify_is_script() -> None:
    """Raise `InvalidConfig` if this process only imports the script for a worker. Else watch the script's workers."""
    if is_repeating():
        raise InvalidConfig(NEEDS_GUARD)
    if own_role() is None:
        watch_workers()


def watch_own_start() -> None:
    """If this process is a new worker, pass on why its import of the script is refused."""
    if is_starting_worker():
        sys.excepthook = partial(_pass_on_refusal, sys.excepthook)


def _pass_on_refusal(show: Hook, kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    show(kind, error, frames)
    functions = {frame.f_code.co_name for frame, _ in walk_tb(frames)}
    if "_check_not_importing_main" in functions:  # Python's own refusal to start a worker in a worker
        reason = NEEDS_GUARD
    elif isinstance(error, InvalidConfig):  # `multiprocessing` catches the errors of a worker that has started.
        reason = str(error)
    else:
        return
    if (role := own_role()) is not None:
        role.tell("refused", reason=reason, code=InvalidConfig.exit_code)
    else:
        tell_refusal(reason)
