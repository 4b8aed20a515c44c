"""Decides whether a newly proposed training gets noise for each row, and with which privacy budget (epsilon).

A training on a table gets it by default. Some settings exclude noise. Such an *obstacle* is an error if the proposer
has asked for noise; else the training gets none, and the proposer is told why.
"""

from contextlib import suppress

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.terms import PrivacyTerms
from p2pfl.node.charter.noise_terms import (
    EPSILON,
    Epsilon,
    refuse_noise_beside,
    setting_against_noise,
    task_against_noise,
)
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kind_inputs import Request
from p2pfl.node.jobs.training.job_file import JobFile


def epsilon_for(request: Request, given: JobFile, source: str, version: str | None) -> Epsilon:
    """Return the epsilon for which a new training's `privacy` settings are to be drafted, or "none" to draft none.

    Args:
        request: the proposer's command.
        given: the settings that the proposer has given. If they have a complete `privacy`, nothing is drafted.
        source: the name of the task; "tabular" is the built-in one for tables.
        version: the hash of the task's code; None for the newest.

    Raises:
        InvalidConfig: the proposer asks for noise, and names something that excludes it.
    """
    if given.epsilon == "none":
        return "none"
    if _has_own_privacy(given):
        if given.epsilon is not None:
            raise InvalidConfig("the job has both epsilon and its own privacy; remove one")
        return "none"
    # Single keys, such as `privacy.examples.clip`, ask for noise, too, and are laid over the drafted ones.
    is_asked = given.epsilon is not None or bool(given.example_settings())
    if not is_asked and source != "tabular":
        return "none"
    obstacle = setting_against_noise(given.sections()) or task_against_noise(source, version)
    obstacle = obstacle or _key_against_noise(request, given)
    if not obstacle:
        return given.epsilon or EPSILON
    if is_asked:
        refuse_noise_beside(obstacle)
    request.tell(f"this training has no noise, because that does not work with {obstacle}")
    return "none"


def _has_own_privacy(given: JobFile) -> bool:
    """Return whether the job's `privacy` is meant as the whole table, and not as single keys over a drafted one."""
    if given.privacy is None:
        return False
    with suppress(InvalidConfig):
        validate(PrivacyTerms, given.privacy, "the job: privacy")
        return True  # it is complete by itself
    # It is incomplete or wrong. Only `privacy.examples` without `samples_min` can be completed by drafted keys.
    # Anything else counts as the proposer's own terms, which are then refused with their error.
    return not given.example_settings() or "samples_min" in given.example_settings()


def _key_against_noise(request: Request, given: JobFile) -> str:
    """Return what, outside the sections of a charter, excludes noise for each row; empty if nothing does."""
    if given.contributions is not False:  # True, or a table of options: the job measures what each member adds.
        return "contributions"
    # With this scaling, members sum statistics of their rows. A model made for it has the tensor "scaling.measured".
    if (given.task.table or {}).get("scaling") == "session":
        return "task.table.scaling = session"
    initial = given.start or (given.model or {}).get("file")
    with suppress(InvalidConfig):  # loading the file says what is wrong with it
        if isinstance(initial, str) and "scaling.measured" in tensors_in(request.beside / initial):
            return f"the model {initial}, which has task.table.scaling = session"
    return ""
