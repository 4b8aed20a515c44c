"""Refuses a library's release that is older than the tested ones. It might fail only after a restart, amid a job."""

import re

from p2pfl.core.errors import InvalidConfig


def verify_version(library: str, version: str, oldest: str) -> None:
    present, least = ([int(each) for each in re.findall(r"\d+", text)[:2]] for text in (version, oldest))
    if present < least:
        raise InvalidConfig(f"p2pfl's callback needs {library} {oldest} or later, and this is {version}; upgrade it")
