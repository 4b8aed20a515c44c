"""The IP addresses of this machine."""

import ipaddress

import ifaddr


def own_addresses(version: int) -> list[str]:
    """Return this machine's addresses of IP version 4 or 6, without loopback and link-local ones."""
    addresses = []
    for adapter in ifaddr.get_adapters():
        for entry in adapter.ips:
            text = (
                entry.ip if isinstance(entry.ip, str) else entry.ip[0]
            )  # An IPv6 address comes with its flow and scope.
            ip = ipaddress.ip_address(text.partition("%")[0])
            if ip.version == version and not ip.is_loopback and not ip.is_link_local:
                addresses.append(str(ip))
    return addresses
