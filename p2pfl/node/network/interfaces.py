"""The IP addresses of this machine."""

import ipaddress

import ifaddr


def own_addresses(version: int) -> list[str]:
    """Return this machine's addresses of IP version 4 or 6, without loopback and link-local ones."""
    addresses = []
    for adapter in ifaddr.get_adapters():
        for entry in adapter.ips:
            # An IPv6 address comes as a tuple, followed by its flow and scope.
            text = entry.ip if isinstance(entry.ip, str) else entry.ip[0]
            ip = ipaddress.ip_address(text.partition("%")[0])
            if ip.version == version and not ip.is_loopback and not ip.is_link_local:
                addresses.append(str(ip))
    return addresses
