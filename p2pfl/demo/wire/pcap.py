"""Writes the traffic that the demo's proxy has recorded, a `Capture`, as a pcap file for Wireshark and its like.

The proxy sees bytes, not packets: Ethernet, IPv4 and TCP headers are made up around them, with a handshake before and
an end after, so that each connection can be followed. Contents, order, times, addresses and ports are those seen;
how the bytes were cut into packets, and the acknowledgements, are not. The file's format is that of libpcap
(draft-ietf-opsawg-pcap), with times in microseconds.
"""

import ipaddress
import struct
from collections.abc import Iterable, Iterator
from enum import IntFlag
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.demo.wire.capture import Capture, Connection, Ending, Endpoint, Side

# The fields of a pcap file's header
MAGIC = 0xA1B2C3D4
VERSION = (2, 4)
SNAP_BYTES = 262_144
ETHERNET = 1

SEGMENT_BYTES = 1460
"""An Ethernet frame's 1500 bytes without the headers of IPv4 and TCP."""
WINDOW, WINDOW_SHIFT = 0xFFFF, 14
"""The largest window there is (RFC 7323, section 2.3): the bytes in flight are not known, so none is ever full."""
_HEADER_BYTES = 20
"""Of an IPv4 header, and of a TCP header without options."""
_ETHER_TYPE_IPV4 = b"\x08\x00"
_IPV4_WITHOUT_OPTIONS = 0x45
"""The first byte of an IP header: version 4, and a length of 5 words."""
_DO_NOT_FRAGMENT = 0x4000
_TIME_TO_LIVE = 64
_PROTOCOL_TCP = 6
_SYN_OPTIONS = struct.pack(">BBH", 2, 4, SEGMENT_BYTES) + b"\x01" + struct.pack(">BBB", 3, 3, WINDOW_SHIFT)
"""TCP's options "maximum segment size" and "window scale", each as (kind, length, value), with a byte of padding."""
_SEQUENCE_MODULUS = 1 << 32
_MAC_ADDRESSES = {Side.DIALER: bytes.fromhex("020000000001"), Side.LISTENER: bytes.fromhex("020000000002")}
"""Made-up addresses from the locally administered range."""
_FIRST_SEQUENCE_NUMBERS = {Side.DIALER: 0x10000000, Side.LISTENER: 0x20000000}


class Flag(IntFlag):
    """TCP's control bits."""

    FIN = 1
    SYN = 2
    RST = 4
    PSH = 8
    ACK = 16


class _Packet(NamedTuple):
    """An Ethernet frame, and its time in microseconds since 1970."""

    at: int
    frame: bytes


def pcap_bytes(capture: Capture) -> bytes:
    """Return the content of the pcap file.

    Raises:
        InvalidConfig: a connection is not over IPv4.
    """
    packets = [packet for connection in capture.connections for packet in _packets(connection)]
    # Within a connection times never fall, and sorting keeps the order of equals.
    packets.sort(key=lambda packet: packet.at)
    header = struct.pack("<IHHiIII", MAGIC, *VERSION, 0, 0, SNAP_BYTES, ETHERNET)
    return header + b"".join(_record(at, frame) for at, frame in packets)


def _record(at: int, frame: bytes) -> bytes:
    seconds, microseconds = divmod(at, 1_000_000)
    return struct.pack("<IIII", seconds, microseconds, len(frame), len(frame)) + frame


def _packets(connection: Connection) -> Iterator[_Packet]:
    """Yield a connection's packets: the handshake, each piece of data with its acknowledgement, and the closing."""
    flow = _Flow(connection)
    at = _microseconds(connection.opened_at)
    for side, flags in (
        (Side.DIALER, Flag.SYN),
        (Side.LISTENER, Flag.SYN | Flag.ACK),
        (Side.DIALER, Flag.ACK),
    ):
        yield _Packet(at, flow.frame(side, flags))
    for piece in connection.pieces:
        # If the clock was set back, sorting by time must still keep the packets in their order.
        at = max(at, _microseconds(piece.at))
        for start in range(0, len(piece.data), SEGMENT_BYTES):
            data = piece.data[start : start + SEGMENT_BYTES]
            last = start + SEGMENT_BYTES >= len(piece.data)
            yield _Packet(at, flow.frame(piece.sender, Flag.ACK | (Flag.PSH if last else Flag(0)), data))
        yield _Packet(at, flow.frame(piece.sender.other, Flag.ACK))
    if connection.ended_at is not None:
        at = max(at, _microseconds(connection.ended_at))
        for side, flags in _closing(connection.ending):
            yield _Packet(at, flow.frame(side, flags))


def _closing(ending: Ending) -> Iterable[tuple[Side, Flag]]:
    """Return the sender and the flags of each packet that ends a connection."""
    if ending is not Ending.CLOSED:
        return [(Side.LISTENER, Flag.RST | Flag.ACK)]
    end = Flag.FIN | Flag.ACK
    return [(Side.DIALER, end), (Side.LISTENER, end), (Side.DIALER, Flag.ACK)]


class _Flow:
    """Builds the packets of one connection, and keeps track of its sequence numbers."""

    def __init__(self, connection: Connection) -> None:
        self._ports = {Side.DIALER: connection.dialer.port, Side.LISTENER: connection.listener.port}
        self._hosts = {Side.DIALER: _ipv4(connection.dialer), Side.LISTENER: _ipv4(connection.listener)}
        self._next_sequence = dict(_FIRST_SEQUENCE_NUMBERS)
        self._packet_count = 0

    def frame(self, sender: Side, flags: Flag, data: bytes = b"") -> bytes:
        """Return the next packet from `sender` as an Ethernet frame."""
        segment = self._tcp_segment(sender, flags, data)
        # SYN and FIN each take a sequence number, as a byte does.
        self._next_sequence[sender] += len(data) + bool(flags & (Flag.SYN | Flag.FIN))
        self._packet_count += 1
        ethernet_header = _MAC_ADDRESSES[sender.other] + _MAC_ADDRESSES[sender] + _ETHER_TYPE_IPV4
        return ethernet_header + self._ip_header(sender, len(segment)) + segment

    def _ip_header(self, sender: Side, segment_bytes: int) -> bytes:
        type_of_service = 0
        length = _HEADER_BYTES + segment_bytes
        packet_id = self._packet_count & 0xFFFF
        head = struct.pack(">BBHH", _IPV4_WITHOUT_OPTIONS, type_of_service, length, packet_id)
        head += struct.pack(">HBB", _DO_NOT_FRAGMENT, _TIME_TO_LIVE, _PROTOCOL_TCP)
        hosts = self._hosts[sender] + self._hosts[sender.other]
        return head + struct.pack(">H", checksum(head + hosts)) + hosts

    def _tcp_segment(self, sender: Side, flags: Flag, data: bytes) -> bytes:
        receiver = sender.other
        options = _SYN_OPTIONS if flags & Flag.SYN else b""
        sequence = self._next_sequence[sender] % _SEQUENCE_MODULUS
        acknowledged = self._next_sequence[receiver] % _SEQUENCE_MODULUS if flags & Flag.ACK else 0
        header_bytes = _HEADER_BYTES + len(options)
        offset = (header_bytes // 4) << 4  # the header's length in words of 4 bytes, in the upper half of a byte
        ports = (self._ports[sender], self._ports[receiver])
        head = struct.pack(">HHIIBBH", *ports, sequence, acknowledged, offset, flags, WINDOW)
        urgent_pointer = bytes(2)
        tail = urgent_pointer + options + data
        # TCP's checksum also covers a pseudo-header with the hosts (RFC 9293, section 3.1).
        hosts = self._hosts[sender] + self._hosts[receiver]
        pseudo_header = hosts + struct.pack(">xBH", _PROTOCOL_TCP, header_bytes + len(data))
        return head + struct.pack(">H", checksum(pseudo_header + head + tail)) + tail


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071): the complement of the ones' complement sum of 16-bit words."""
    if len(data) % 2:
        data += b"\0"
    # Ones' complement addition is addition modulo 0xFFFF. As 2^16 is 1 in that modulus, the data as one large number
    # has the same remainder as the sum of its words.
    total = int.from_bytes(data, "big") % 0xFFFF
    if total == 0 and any(data):  # Such a sum is 0 only if all words are.
        total = 0xFFFF
    return total ^ 0xFFFF


def _ipv4(endpoint: Endpoint) -> bytes:
    try:
        return ipaddress.IPv4Address(endpoint.host).packed
    except ValueError as error:
        raise InvalidConfig(f"{endpoint}: only connections over IPv4 can be written as pcap") from error


def _microseconds(seconds: float) -> int:
    return round(seconds * 1_000_000)
