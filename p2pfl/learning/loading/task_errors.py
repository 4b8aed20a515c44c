"""Turns an exception from a user's file, such as a task, into one line that says where the fault is."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.extras import missing_extra
from p2pfl.learning.task_contract import Task

MAX_REASON = 300
"""Characters of the original error message that are quoted, so that the line stays readable."""

_USER_MODULE_PREFIX = "p2pfl.learning.loading.task_files."
"""Users' files are imported as modules whose names begin like this."""


@contextmanager
def blame(
    owner: object, method: str, failure: Callable[[str], P2pflError] = InvalidConfig, context: str = ""
) -> Iterator[None]:
    """Replace whatever a user's method raises by one line with the file, the line number, the class and the method.

    A `P2pflError` passes unchanged. So does any error if `owner` is neither a task nor of a user's class.

    Args:
        owner: the task, or another object of a user's class, whose method is called within the context.
        method: the name of that method.
        failure: makes the new error from its message.
        context: text in front of the message, such as the round.

    Raises:
        P2pflError: what `failure` returns.
    """
    try:
        yield
    except P2pflError:
        raise
    except (Exception, SystemExit) as error:
        if not _is_task_or_user_code(owner):
            raise
        if (install := missing_extra(error)) is not None:
            raise failure(f"{context}{install}") from error
        place = place_of(_source_file(owner), error)
        advice = "correct the task or its data" if isinstance(owner, Task) else "correct the file"
        raise failure(
            f"{context}{place}: {type(owner).__name__}.{method} raised {reason_of(error)}; {advice}"
        ) from error


def _is_task_or_user_code(owner: object) -> bool:
    module = type(owner).__module__
    is_built_in = module.startswith("p2pfl.") and not module.startswith(_USER_MODULE_PREFIX)
    return not is_built_in or isinstance(owner, Task)


def _source_file(owner: object) -> Path:
    """Return the file that defines an object's class; "?" if it is unknown."""
    module = sys.modules.get(type(owner).__module__)
    return Path(getattr(module, "__file__", None) or "?")


def place_of(path: Path, error: BaseException) -> str:
    """Return `file:line` of the innermost frame of the traceback in this file, or the file's name alone."""
    line = error.lineno if isinstance(error, SyntaxError) else None
    step = error.__traceback__
    while step is not None:
        if step.tb_frame.f_code.co_filename == str(path):
            line = step.tb_lineno
        step = step.tb_next
    return path.name if line is None else f"{path.name}:{line}"


def reason_of(error: BaseException) -> str:
    """Return the error's type and message on one line of limited length."""
    text = " ".join(str(error.msg if isinstance(error, SyntaxError) else error).split())
    text = text if len(text) <= MAX_REASON else text[: MAX_REASON - 1] + "…"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
