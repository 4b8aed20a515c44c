"""The place of `p2pfl.gossip.exact_sum.machine` up to release 0.4.0."""

from p2pfl.core.former_paths import forward

__getattr__, __dir__ = forward(__name__, "p2pfl.gossip.exact_sum.machine")
