"""Messaging between peers over any transport: links, framing, discovery and rate limits.

Read `transport.py` first, then `links.py`.

    lane       a one-way, ordered byte stream to an authenticated peer
    payload    the bytes that follow a bulk message, such as a chunk of a model
    link       two lanes in each direction between neighbors: a control lane, and a bulk lane for messages with a
               payload, so that a heartbeat never waits behind a model
    up         a link whose outgoing lanes are open, and whose neighbor's `Hello` has arrived
    sought     a member to which the protocol wants a link
"""
