"""Checks the addresses in `peer.toml` and in charters."""

import ipaddress

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.network.addresses import as_multiaddress, parse


def check_address(address: str, where: str) -> str:
    """Check that a peer can listen at an address, or be dialed there, directly or through a relay.

    Args:
        address: a multiaddress, or `HOST:PORT`.
        where: the file, and the setting in it, for the error message.

    Returns:
        The multiaddress.

    Raises:
        InvalidConfig: the address is not a TCP address.
    """
    try:
        return as_multiaddress(address)
    except InvalidConfig as error:
        raise InvalidConfig(f"{where}: {error}") from error


def is_unspecified(address: str) -> bool:
    """Return whether a multiaddress stands for all addresses of a machine."""
    parsed = parse(address)
    return parsed.is_ip and ipaddress.ip_address(parsed.host).is_unspecified
