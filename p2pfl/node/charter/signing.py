"""A member signs a draft on its disk, after everything that the draft refers to has been checked."""

from pathlib import Path

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.charter.membership import reveal_salt
from p2pfl.node.disk.charter_check import terms_faults
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import Home


def verify_terms(path: Path, draft: BaseCharter) -> None:
    """Check a draft, and everything that it refers to, before it is signed.

    Raises:
        InvalidConfig: the task's file or the initial model is not the draft's, or the settings do not fit together.
    """
    if faults := terms_faults(path, draft, may_run_code=True):
        raise InvalidConfig(f"not signed: {faults[0]}")


def sign_draft(home: Home, path: Path, draft: BaseCharter) -> BaseCharter:
    """Sign a draft as a member, save it, and return it.

    Args:
        home: the member.
        path: the draft's file.
        draft: its content.

    Raises:
        InvalidConfig: the task's file, the initial model or a key is not the draft's, or somebody has not joined yet.
    """
    verify_terms(path, draft)
    if draft.continues is not None and home.charter_path.exists() and not home.charter_path.samefile(path):
        # With two signed drafts of one number, one member could bring each into force at some of the others.
        highest = Drafts(home).highest_signed([home.config.name], beside=path)
        if draft.version <= highest:
            raise InvalidConfig(
                f"not signed: {home.config.name} has signed another version {highest}, and signs only higher ones; ask "
                "the member who proposed this change to run its command again, which gives it a higher number"
            )
    signer = home.signer(draft.security.suite)
    signed = sign_charter(draft, home.config.name, signer.identity, signer.sm2_key)
    reveal_salt(home, signed)
    save_charter(path, signed)
    return signed
