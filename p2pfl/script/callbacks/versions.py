"""Refuses a library's release that is older than the tested ones. With those, a restart could lose the best model."""

from packaging.version import Version

from p2pfl.core.errors import InvalidConfig


def verify_version(package: str, version: str, oldest: str) -> None:
    if Version(Version(version).base_version) < Version(oldest):  # A release candidate counts as its release.
        raise InvalidConfig(
            f"p2pfl's callback needs {package} {oldest} or later, not {version}; run pip install '{package}>={oldest}'"
        )
