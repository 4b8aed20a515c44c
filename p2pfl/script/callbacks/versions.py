"""Refuses a library's release that is older than the tested ones. With those, a restart could lose the best model."""

import re

from p2pfl.core.errors import InvalidConfig


def verify_version(package: str, version: str, oldest: str) -> None:
    present, least = ([int(each) for each in re.findall(r"\d+", text)[:2]] for text in (version, oldest))
    if present < least:
        raise InvalidConfig(
            f"p2pfl's callback needs {package} {oldest} or later, not {version}; run pip install '{package}>={oldest}'"
        )
