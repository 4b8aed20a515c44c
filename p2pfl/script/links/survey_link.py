"""Takes a script's values to the survey that `p2pfl serve` runs. The job's process needs no script after that."""

import sys

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.core.survey import SurveyCharter, lists_content, parse_lists
from p2pfl.core.text import printable
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.node.jobs.survey.files import hand_over
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT

_KEY = "the survey's values"


def as_values(lists: Lists) -> Values:
    return {_KEY: np.frombuffer(lists_content(lists), np.uint8).astype(np.int64)}


def send_to_survey(handle: JobHandle, job: OwnJob[SurveyCharter], values: Values) -> None:
    """Hand over the result of `as_values`, wait for the survey's end, and show its result.

    Raises:
        P2pflError: the values do not fit, or the survey has ended without a result.
    """
    if values.keys() != {_KEY}:
        raise InvalidConfig("a survey sums no statistics; it takes the script's values at p2pfl.join")
    hand_over(job.folder, parse_lists(values[_KEY].astype(np.uint8).tobytes(), "p2pfl.join"), job.charter.survey)
    if handle.state.is_open:
        _say("p2pfl.join: your peer has the values, so the survey goes on even if you end this script")
    for line in handle.implementation.describe(handle.wait(tell=_say_status).finished()):
        _say(line)


def _say_status(status: str) -> None:
    if WAITS_FOR_SCRIPT not in status:  # The job's process has yet to see the values.
        _say(f"p2pfl.join: {status}")


def _say(line: str) -> None:
    sys.stderr.write(f"{printable(line)}\n")
