"""One member that trains with several ranks of `torch.distributed`. Read `link.py` first.

Every rank runs the same script. Only rank 0 has the member's folder and talks to the peer.
"""
