"""The transport over libp2p. No other package imports libp2p, and its exceptions become ours here.

Read `host.py` first. It implements the interfaces of `p2pfl.node.network`, whose words apply. A connection stacks TCP
or WebSocket, the channel, and the multiplexer yamux. docs/design/networking.md says why we replace libp2p's own.

    channel       the encrypted connection: ours, which also checks the charter, or libp2p's standard Noise
    record        the unit that our channel encrypts; its plaintext is yamux frames
    window        how many bytes the sender may still send on a stream (flow control)
    roster        the peer ids that may connect
    stranger      an accepted connection that is not authenticated yet; after that it is admitted
    circuit       a connection that a relay forwards to a peer that cannot be dialed (circuit relay v2)
    reservation   that peer's registration at the relay
    forwarder     a member that passes a circuit on, without a reservation, and perhaps to a further forwarder
"""

from p2pfl.node.libp2p.stand_ins import add_stand_ins

add_stand_ins()
