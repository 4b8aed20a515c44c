"""The protocol of studies that need circuits on secret shares. The others use `p2pfl.gossip.exact_sum`."""
