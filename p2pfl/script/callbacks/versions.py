"""Warns of a library's release that is older than the tested ones. Such releases train, but a restart is untested."""

import re

from p2pfl.script.warning import Mistake, warn

UNTESTED_RELEASE = Mistake(
    "untested-release",
    "the callback is tested with {library} {oldest} or later, and with {version} a restart may fail, or forget the "
    "best checkpoint",
    "upgrade {library}",
    caller="p2pfl",
)


def warn_if_older(library: str, version: str, oldest: str) -> None:
    present, least = ([int(each) for each in re.findall(r"\d+", text)[:2]] for text in (version, oldest))
    if present < least:
        warn(UNTESTED_RELEASE.format(library=library, version=version, oldest=oldest))
