"""A script's part in a survey: at `join` it shows its values, asks, and hands them to its peer.

They travel as the argument of `Link.secure_sum`, so ranks compare them, and ssh carries them, as they do statistics.
"""

import os
import sys

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.core.survey import SurveyCharter
from p2pfl.node.jobs.survey.files import verify_fits
from p2pfl.node.jobs.survey.summary import SHOWN_VALUES, list_lines
from p2pfl.script.job_parameters import verify_received
from p2pfl.script.links.link import Link
from p2pfl.script.links.survey_link import as_values
from p2pfl.script.role import YES
from p2pfl.script.sharing.statistics import Member, surveyed_lists
from p2pfl.script.window import Ranks


def answer_survey(link: Link, charter: SurveyCharter, member: Member) -> None:
    """Send those of the script's lists that the survey names, and return when it is done. All ranks call it.

    Raises:
        InvalidConfig: the user does not agree, or the values do not fit the survey or an earlier start.
        P2pflError: the survey has ended without a result.
    """
    verify_received(charter.parameters, "p2pfl.join")
    lists = surveyed_lists(member, charter.survey.lists)
    verify_fits(lists, charter.survey)
    is_agreed = link.decide(link.is_first_rank and _is_agreed(lists)) if isinstance(link, Ranks) else _is_agreed(lists)
    if not is_agreed:
        raise InvalidConfig(
            "nothing was sent, since no terminal has answered yes; to send these values, add --yes to p2pfl run, "
            f"or set {YES}=1"
        )
    link.secure_sum(as_values(lists))


def _is_agreed(lists: Lists) -> bool:
    has_yes = os.environ.get(YES) == "1"
    heading = "p2pfl.join: this job is a survey; all members will learn these values, but not from whom:"
    sys.stderr.write("".join(f"{line}\n" for line in [heading, *list_lines(lists, SHOWN_VALUES if has_yes else None)]))
    if has_yes:
        return True
    if sys.stdin is None or not sys.stdin.isatty():
        return False
    sys.stderr.write("Send them? That cannot be taken back. [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")
