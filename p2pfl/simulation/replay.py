"""Runs a simulated network and writes its *trace*: JSON lines that are equal for equal seeds.

A `Case` describes one simulated run, with its seed, its network and its faults. A *mix* names a way to draw random
faults. `in_words.py` makes a trace readable. The trace's first line is its case, and each further line is one of these,
where "t" is the simulated time:

    {"t", "peer", "in", "out"}      an input of a peer's protocol, and the effects with which it answers
    {"t", "fault", "begins"}        a fault begins or ends
    {"t", "lost", "from", "to"}     a message is lost

Vectors are replaced by their length and hash, and byte strings by their first bytes.
"""

import hashlib
import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.machine import WorkKey
from p2pfl.core.statements import Statement
from p2pfl.simulation.case import decode_case, encode_case
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Schedule, encode_schedule
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.log import FaultEntry, LostEntry, StepEntry
from p2pfl.simulation.mixes import MIXES
from p2pfl.simulation.progress import verify_progress
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.soak import PATIENCE
from p2pfl.simulation.standard import Case, standard_network

SHORT = 8
"""How many bytes of a byte string a trace shows."""
_LEFT_OUT = {"charter", "signature", "body", "work", "is_slow"}
"""Fields that a trace does not show."""


def run_traced(case: Case, *, strict: bool | None = None) -> tuple[list[str], str]:
    """Run a case. Return the lines of its trace, and what went wrong or an empty string."""
    network = standard_network(case, strict=strict, log=True)
    reason = ""
    try:
        network.run(PATIENCE)  # The peers must finish within this time after the last fault.
        verify_progress(network, plans_of(case).rounds[0], has_rate_0=case.halved)
    except InvariantViolated as violated:
        reason = violated.reason
    case_on_one_line = json.dumps(json.loads(encode_case(case)))
    return [case_on_one_line, *trace_lines(network)], reason


def run_mix(seed: int, mix: str, **network: Any) -> tuple[list[str], str]:
    """Run the standard network with the faults of a seed, as `run_traced` does.

    Args:
        seed: the seed.
        mix: how the faults are drawn.
        network: other fields of `Case`.

    Raises:
        InvalidConfig: there is no such mix or topology.
    """
    if mix not in MIXES:
        raise InvalidConfig(f"no mix of faults is named {mix}; there are {', '.join(MIXES)}")
    return run_traced(Case(seed, mix, **network))


def trace_lines(network: Network) -> Iterator[str]:
    """Yield what happened in a network with `log=True`, as lines of JSON without line ends."""
    as_json = _JsonConverter({str(peer.peer): peer.name for peer in network.peers}).convert
    names = [peer.name for peer in network.peers]  # The log refers to a peer by its position.
    for entry in network.log or ():
        values: dict[str, Any] = {"t": round(entry.at, 6)}
        match entry:
            case LostEntry(sender=sender, receiver=receiver, message=message):
                values |= {"lost": as_json(message), "from": names[sender], "to": names[receiver]}
            case StepEntry(place=place, input=input, effects=effects):
                values |= {"peer": names[place], "in": as_json(input), "out": [as_json(each) for each in effects]}
            case FaultEntry(fault=fault, begins=begins):
                (encoded,) = encode_schedule(Schedule((fault,)))
                values |= {"fault": encoded, "begins": begins}
        yield json.dumps(values, separators=(",", ":"))


class _JsonConverter:
    """Turns inputs, effects and messages into values for JSON, and peer ids into names."""

    def __init__(self, names_by_id: Mapping[str, str]) -> None:
        self._names_by_id = names_by_id

    def convert(self, value: Any) -> Any:
        match value:
            case Enum():
                return value.value if isinstance(value.value, str) else value.name
            case str():
                return self._names_by_id.get(value, value)
            case WorkKey():
                return str(value)
            case float() if math.isinf(value):  # JSON has no infinity.
                return repr(value)
            case bool() | int() | float() | None:
                return value
            case np.ndarray() | bytearray():
                return self._vector(value)
            case bytes():
                return value[:SHORT].hex()
            case P2pflError():
                return f"{type(value).__name__}: {value}"
            case Statement():
                return {"is": "Statement", "signer": value.signer, "content": self.convert(value.content)}
            case tuple() | list():
                return [self.convert(each) for each in value]
            case dict():
                return {str(self.convert(key)): self.convert(each) for key, each in value.items()}
        if not is_dataclass(value):
            return type(value).__name__
        shown = [field.name for field in fields(value) if field.name not in _LEFT_OUT]
        return {"is": type(value).__name__} | {name: self.convert(getattr(value, name)) for name in shown}

    @staticmethod
    def _vector(value: Any) -> str:
        content = bytes(value) if isinstance(value, bytearray) else value.tobytes()
        return f"{len(content)} bytes {hashlib.sha256(content).hexdigest()[: 2 * SHORT]}"


def load(path: Path) -> tuple[list[str], str]:
    """Return the lines of a trace, and what went wrong or an empty string.

    The file may hold a trace, which is returned as it is, or a case, which is run to get its trace.

    Raises:
        InvalidConfig: the file is neither a trace nor a case.
    """
    text = path.read_text(encoding="utf-8")
    try:
        first = json.loads(text.split("\n", 1)[0])
    except ValueError:  # The file of a case is JSON of several lines, so its first line alone cannot be parsed.
        return run_traced(decode_case(text))
    # A simulated trace begins with its case, and the trace of a real peer with an event.
    if not isinstance(first, dict) or not ("case" in first or "event" in first):
        raise InvalidConfig(f"{path}: neither a trace nor a case of the simulated network")
    return text.splitlines(), ""
