"""An independent reader of pcap files."""

import struct
from dataclasses import dataclass, field

FIN, SYN, RST, ACK = 1, 2, 4, 16


@dataclass
class Flow:
    """One direction, as received."""

    flags: list[int] = field(default_factory=list)
    first: int = 0
    data: bytearray = field(default_factory=bytearray)
    end: int = 0


def ones_complement(data: bytes) -> int:
    total = 0
    for start in range(0, len(data), 2):
        total += int.from_bytes(data[start : start + 2].ljust(2, b"\0"), "big")
        total = (total & 0xFFFF) + (total >> 16)
    return total


def parse(file: bytes) -> tuple[dict[tuple[str, int, str, int], Flow], list[float]]:
    """Read a pcap file of Ethernet, IPv4 and TCP; every length, checksum, sequence and acknowledgement must fit."""
    magic, major, minor, zone, precision, snap, network = struct.unpack_from("<IHHiIII", file)
    assert (magic, major, minor, zone, precision, network) == (0xA1B2C3D4, 2, 4, 0, 0, 1)
    flows: dict[tuple[str, int, str, int], Flow] = {}
    times, position = [], 24
    while position < len(file):
        seconds, micros, kept, size = struct.unpack_from("<IIII", file, position)
        assert kept == size <= snap
        assert micros < 1_000_000
        times.append(seconds + micros / 1e6)
        frame = file[position + 16 : position + 16 + kept]
        position += 16 + kept
        assert frame[12:14] == b"\x08\x00"
        ip = frame[14:]
        assert ip[0] == 0x45
        assert int.from_bytes(ip[2:4], "big") == len(ip) <= 1500
        assert ip[9] == 6
        assert ones_complement(ip[:20]) == 0xFFFF
        tcp = ip[20:]
        assert ones_complement(ip[12:20] + struct.pack(">HH", 6, len(tcp)) + tcp) == 0xFFFF
        source, target, sequence, acknowledged, offset, flags = struct.unpack_from(">HHIIBB", tcp)
        data = tcp[offset >> 4 << 2 :]
        key = (".".join(map(str, ip[12:16])), source, ".".join(map(str, ip[16:20])), target)
        flow = flows.setdefault(key, Flow())
        flow.flags.append(flags)
        if flags & SYN:
            flow.first = flow.end = sequence
        assert sequence == flow.end, "a gap or an overlap"
        flow.data += data
        flow.end = (sequence + len(data) + bool(flags & (SYN | FIN))) % 2**32
        if flags & ACK:
            assert acknowledged == flows[(key[2], key[3], key[0], key[1])].end
    assert position == len(file)
    return flows, times
