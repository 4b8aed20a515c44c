"""A member's files: settings, keys, charters, the upload log, checkpoints and traces.

Read `home.py` first. `store.py` has atomic writes and locks, and `checkpoints.py` crash recovery.

    upload log   the write-ahead log of a training's uploads, votes and DP-SGD steps
    torn         a log whose last record a crash has cut short
    checkpoint   the model and the trainer's state before a round
    owner        the peer and the charter to which a log or checkpoint belongs
    trace        a peer's event log, in JSON lines
    identity     a member's Ed25519 key
    sealed       a key file that is encrypted with a passphrase
"""
