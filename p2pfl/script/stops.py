"""Stops a script for a mistake that would give a wrong model, unless its user has allowed that kind.

Invariant: a script that has been stopped in a `join` sends nothing more, even if it catches the error. To its
peer and the other members, it has crashed.
"""

import atexit
import ctypes
import os
import sys
import threading
from dataclasses import replace

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.script.role import own_role
from p2pfl.script.stop_kinds import ALLOWABLE, OF_PRIVACY, WITHOUT_ROWS, verify_allowable
from p2pfl.script.warning import record, warn, warn_of_data
from p2pfl.script.workers import is_repeating

ALLOWED_VARIABLE = "P2PFL_ALLOW"
"""The allowed kinds, separated by commas. In the environment, they reach further ranks and a trial's copies."""


class ScriptStopped(InvalidConfig):
    """A mistake has stopped the script, or spoiled its result. The message names the cause, and what to do."""


class _Standing(threading.local):
    """Each thread has its own, because threads may train for different members.

    Attributes:
        hides_rows: whether the script has joined a real job with DP, whose other members would notice a stop.
        stopped_by: what has stopped it since it called `join`.
        job: the initial model's path in the job that it has joined last, which tells that job from others.
        is_joined: whether that `join` is still open.
    """

    hides_rows = False
    stopped_by: Mistake | None = None
    job = ""
    is_joined = False


standing = _Standing()
_failures: dict[tuple[int, str], Mistake] = {}
"""By thread and job, what has made its last `join` end without a right model. A stop before `join` has no job."""
os.register_at_fork(after_in_child=_failures.clear)
_unfinished: dict[tuple[int, str], Mistake] = {}
"""Likewise, what `fail_unless_rejoined` has got."""
os.register_at_fork(after_in_child=_unfinished.clear)


def begin_anew(job: str) -> None:
    """Note that this thread joins, perhaps again, as a corrected cell of a notebook does. Other jobs' failures stay."""
    standing.stopped_by, standing.job, standing.is_joined = None, job, True
    for each in ("", job):
        _failures.pop((threading.get_ident(), each), None)
    _unfinished.pop((threading.get_ident(), job), None)


def allow(*kinds: str) -> None:
    """Let the script go on despite mistakes of these kinds, which then only warn. Call it before `fit` and `join`.

        p2pfl.allow("gradients-not-cleared")

    It does what `p2pfl run --allow KIND` does, for this process and those that it starts. Each error that it can
    lift names its kind, and `p2pfl jobs` shows what was allowed. It never lifts a privacy bound.

    Raises:
        InvalidConfig: a kind is unknown, or protects privacy.
    """
    for kind in kinds:
        verify_allowable(kind)
    os.environ[ALLOWED_VARIABLE] = ",".join(sorted(allowed_kinds() | set(kinds)))


def allowed_kinds() -> set[str]:
    return ALLOWABLE.intersection(os.environ.get(ALLOWED_VARIABLE, "").split(","))


def stop(mistake: Mistake) -> None:
    """Record a mistake, and stop the script. If its kind is allowed, or DP forbids a stop, warn and return.

    Raises:
        ScriptStopped: otherwise.
    """
    if is_repeating():  # The script has got past this place.
        return
    if standing.hides_rows and mistake.kind not in WITHOUT_ROWS:
        warn_of_data(mistake)
    elif mistake.kind in allowed_kinds():
        warn(replace(mistake, outcome="allowed"))
    else:
        standing.stopped_by = _failures[threading.get_ident(), standing.job if standing.is_joined else ""] = mistake
        record(replace(mistake, outcome="stopped"))
        raise error_for(mistake)


def verify_not_stopped() -> None:
    """Raise the error again, which the script or a library has caught. Call it before anything is sent."""
    if standing.stopped_by is not None:
        raise error_for(standing.stopped_by)


def fail_at_exit(mistake: Mistake, *, once: bool = False) -> None:
    """Record a mistake that shows when nothing is left to send. The script goes on, but its exit code will be 1.

    With `once`, there is no warning if the exit is going to print this mistake.
    """
    show = warn_of_data if standing.hides_rows else warn  # A warning that a filter raises would halt a series.
    if mistake.kind in allowed_kinds():
        show(replace(mistake, outcome="allowed"))
    else:
        is_first = _failures.setdefault((threading.get_ident(), standing.job), mistake) is mistake
        tell = record if once and is_first else show
        tell(replace(mistake, outcome="stopped"))


def fail_unless_rejoined(mistake: Mistake) -> None:
    """Under `p2pfl run`, do `fail_at_exit` if the script catches the error that has ended its `join`, and just ends."""
    if has_launcher():
        _unfinished[threading.get_ident(), standing.job] = mistake


def reject_result(mistake: Mistake) -> None:
    """Do `fail_at_exit` for the job's result. A trial's copy only records it, so that the report can follow."""
    if own_role() is None or mistake.kind in allowed_kinds():
        fail_at_exit(mistake, once=has_launcher())  # A notebook never exits.
    else:
        record(replace(mistake, outcome="stopped"))


def has_launcher() -> bool:
    return "p2pfl.script.runner" in sys.orig_argv


def raise_failure() -> None:
    """Raise now what would fail the exit, unless `p2pfl run` has started the script. A notebook never exits."""
    key = threading.get_ident(), standing.job
    if not has_launcher() and (mistake := _failures.pop(key, None)):
        raise error_for(mistake)


@atexit.register  # before the checks that import this module, and so it runs after them
def _fail() -> None:
    if getattr(sys, "last_value", None) is not None:  # An uncaught error has set the code already.
        return
    if _unfinished and not _failures:
        fail_at_exit(_unfinished.popitem()[1])
    if _failures:
        sys.excepthook(ScriptStopped, error_for(_failures.popitem()[1]), None)
        # Python ignores what an exit handler raises. This one of C runs after Python has closed the script's files.
        library = ctypes.CDLL(None)
        for function, argument in ((library._exit, 1), (library.fflush, 0)):  # The last one runs first.
            library["__cxa_atexit"](function, ctypes.c_void_p(argument), None)


def error_for(mistake: Mistake) -> ScriptStopped:
    if mistake.kind in OF_PRIVACY:
        return ScriptStopped(str(mistake))
    return ScriptStopped(f"{mistake}; if you mean it, run with --allow {mistake.kind}")
