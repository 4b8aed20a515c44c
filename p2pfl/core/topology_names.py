"""The topologies that a charter can name. The command line lists them without loading pydantic or networkx.

Every release knows exactly these, so add none. A new graph goes into `GRAPHS` of `p2pfl.gossip.theory.graphs`, and
reaches a charter as its edges.
"""

from typing import Literal, get_args

Topology = Literal["groups", "exponential", "ring", "complete", "random-regular", "torus", "hypercube", "path", "edges"]
NAMED_GRAPHS: tuple[str, ...] = tuple(name for name in get_args(Topology) if name not in ("groups", "edges"))
