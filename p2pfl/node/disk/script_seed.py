"""A member's secret, from which its scripts get their seeds. Nothing but those seeds is derived from it."""

import hmac

from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import KEY_MODE, read_bytes, write_atomic

SEED_FILE = "seed.secret"


def seed_for(home: Home, dataset: str, of_sum: str = "", *, stores: bool = True) -> str:
    """Return the seed of this member's scripts on a dataset, in hex. It does not reveal the secret.

    Each `of_sum`, which names a sum that may have noise from that seed, gives another one.

    The secret begins as a digest of the key's file, so that a backup from before the first script has it too. Once
    it is stored, it outlasts that key.

    Raises:
        InvalidConfig: its file or the key cannot be read, or it cannot be written.
    """
    path = home.path / SEED_FILE
    if path.exists():
        secret = read_bytes(path, "the secret for scripts' seeds")
    else:
        secret = hmac.digest(read_bytes(home.identity_path, "the private key"), b"p2pfl seeds of scripts", "sha256")
        if stores:
            write_atomic(path, secret, KEY_MODE)
    return hmac.digest(secret, f"{dataset}\0{of_sum}".encode(), "sha256").hex()
