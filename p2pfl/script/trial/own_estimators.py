"""Names the estimators that a trial's copy fits after its last round. Each site would deploy another one.

It watches calls, and not variables: those of a function are gone when the script ends.
"""

import inspect
import sys
from traceback import walk_stack
from types import CodeType, FrameType

from p2pfl.script.warning import Mistake, record

FITTED_AFTER_LOOP = Mistake(
    "local-estimator",
    "the {kind} that the script fits after its loop is this site's own, and knows no other site's rows or classes",
    'to deploy it, train it as a layer in the job: model={{"body": body, "head": head}}, with the head\'s loss in the '
    "loop; for a transformer, call p2pfl.fit before p2pfl.join",
)
_FITS = frozenset(("fit", "partial_fit", "fit_transform", "fit_predict"))
_TOOL = 4
"""Python reserves this id of `sys.monitoring` for no kind of tool."""
_EVALUATION = "p2pfl.script.sharing.evaluation"
_named: set[str] = set()


def name_later_estimators() -> None:
    """From now on, record each class of estimator that is fitted. Other functions are slowed only in one call."""
    if sys.monitoring.get_tool(_TOOL) is None:
        sys.monitoring.use_tool_id(_TOOL, "p2pfl")
        sys.monitoring.register_callback(_TOOL, sys.monitoring.events.PY_START, _note_call)
        sys.monitoring.set_events(_TOOL, sys.monitoring.events.PY_START)


def _note_call(code: CodeType, _: int) -> object:
    if code.co_name not in _FITS:
        return sys.monitoring.DISABLE
    called, *callers = _frames()[1:]
    kind = _estimator_in(called)
    # A part of a pipeline is named by that, and what `evaluate=` fits serves a metric.
    is_inner = any(_estimator_in(each) or each.f_globals.get("__name__") == _EVALUATION for each in callers)
    if kind and not is_inner and kind not in _named:
        _named.add(kind)
        record(FITTED_AFTER_LOOP.format(kind=kind))
    return None


def _frames() -> list[FrameType]:
    """Return the caller's frame, and those that have led to it."""
    return [frame for frame, _ in walk_stack(inspect.currentframe())][1:]


def _estimator_in(frame: FrameType) -> str:
    """Return the class that a frame fits, if that has scikit-learn's interface, as those of XGBoost do too."""
    if frame.f_code.co_name not in _FITS:
        return ""
    kind = type(frame.f_locals.get("self"))
    return kind.__name__ if hasattr(kind, "get_params") else ""
