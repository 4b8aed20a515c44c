"""A script on another machine than its peer, connected by the command in `P2PFL_VIA`, such as ssh.

    script: RemoteLink (link.py)  <- stdin, stdout (wire.py) ->  p2pfl script-link (server.py): PeerLink  <->  peer

The command authenticates and encrypts. Nothing here listens on a port, unpickles, or opens a path that it was sent.
Read `link.py` first.
"""
