"""What `p2pfl peer` and `p2pfl serve` share: one lock, and how they take up a version of the charter."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.budgets import charge_own_training
from p2pfl.node.consortium.ledger_file import ENTRIES_FILE, LEDGER_FOLDER, LedgerFile
from p2pfl.node.consortium.policies import verify_policies
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.port_lock import peers_turn
from p2pfl.node.disk.store import has_record, privately
from p2pfl.node.monitoring.status import lost_key
from p2pfl.node.switch import begin_charter

Tell = Callable[[str], None]


@contextmanager
def as_peer(config: Path, tell: Tell) -> Iterator[Home]:
    """Be a member's one peer while the context lasts, with all files private.

    Raises:
        InvalidConfig: the settings are wrong, the key is missing, or another peer runs.
    """
    home = open_home(config)
    if not home.identity_path.exists():
        raise InvalidConfig(f"{home.identity_path}: the private key is missing; {lost_key(home)}")
    verify_policies(home)
    with privately(), peers_turn(home, tell):
        yield home


def take_up_version(config: Path, tell: Tell, absent: Collection[str]) -> Home:
    """Return the member under the version that is in force now; see `p2pfl.node.switch.begin_charter`."""
    return begin_charter(open_home(config), tell, absent)


def begin_training(config: Path, tell: Tell, absent: Collection[str]) -> Home:
    """Take up the version for `p2pfl peer`, and charge its training to the dataset's privacy budget.

    Raises:
        InvalidConfig: the privacy budget does not cover the training, or a restore is not confirmed.
    """
    home = take_up_version(config, tell, absent)
    if has_record(home.path / LEDGER_FOLDER / ENTRIES_FILE):
        LedgerFile(home).verify_not_restored()
    if DEFAULT_DATASET in home.config.datasets:
        charge_own_training(LedgerFile(home))
    return home
