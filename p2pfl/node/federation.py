"""Names that programs written for release 0.1.0 import from here; see `p2pfl.node.disk` for where they are defined."""

from p2pfl.crypto.keyring import Signer  # noqa: F401
from p2pfl.node.charter.chosen_topology import topology_terms  # noqa: F401
from p2pfl.node.charter.membership import *  # noqa: F403
from p2pfl.node.charter.new_charter import *  # noqa: F403
from p2pfl.node.disk.addresses import *  # noqa: F403
from p2pfl.node.disk.charter_check import *  # noqa: F403
from p2pfl.node.disk.charter_file import *  # noqa: F403
from p2pfl.node.disk.federation import *  # noqa: F403
from p2pfl.node.disk.home import *  # noqa: F403
from p2pfl.node.disk.next_charter import *  # noqa: F403
from p2pfl.node.disk.run_files import *  # noqa: F403
