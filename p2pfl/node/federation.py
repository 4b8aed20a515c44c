"""Two names of `p2pfl.node.disk` that the manual lists here."""

from p2pfl.node.disk.federation import open_federation
from p2pfl.node.disk.home import open_home

__all__ = ["open_federation", "open_home"]
