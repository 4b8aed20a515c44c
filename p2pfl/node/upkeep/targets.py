"""The targets of a member's notices."""

import hashlib
import json
import re
from dataclasses import dataclass, field

from p2pfl.node.disk.home import Home


@dataclass(frozen=True)
class Target:
    """Where notices go. It has either a URL or a command.

    Attributes:
        name: what logs and the doctor call it, such as `URL 1 (mailtos)`.
        url: a URL of Apprise.
        command: a program and its arguments.
    """

    name: str
    url: str = field(default="", repr=False)
    command: tuple[str, ...] = field(default=(), repr=False)

    @property
    def id(self) -> str:
        """A short hash that stays the same when other targets are added or removed."""
        return hashlib.sha256(json.dumps([self.url, self.command]).encode()).hexdigest()[:16]


def targets_of(home: Home) -> list[Target]:
    """Return the targets in a member's settings."""
    settings = home.config.notices
    targets = []
    for number, url in enumerate(settings.urls, 1):
        scheme = re.match(r"([a-z0-9]{1,20})://", url)
        targets.append(Target(f"URL {number} ({scheme[1]})" if scheme else f"URL {number}", url=url))
    if settings.command:
        targets.append(Target("the command", command=settings.command))
    return targets
