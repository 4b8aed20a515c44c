"""The short way to decode a statement's header accepts exactly what the general one does."""

import pytest

from p2pfl.core import wire
from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import Round
from p2pfl.core.statements import Statement, Vote, encode_body


def decoded(header: bytes) -> wire.Message | None:
    try:
        return wire.decode_header(header)
    except RemoteError:
        return None


def test_both_ways_agree_on_each_changed_or_added_byte(monkeypatch: pytest.MonkeyPatch) -> None:
    vote = Vote(Round(1), bytes(32), (0, 1))
    message = wire.StatementMessage(bytes(32), Round(1), Statement(1, encode_body(vote), bytes(64), vote))
    header = wire.encode_header(message)[wire.LENGTH_BYTES :]
    changed = [
        header[:at] + bytes([byte]) + header[at + gone :] for at in range(45) for byte in range(256) for gone in (0, 1)
    ]
    short = list(map(decoded, changed))
    assert message in short
    monkeypatch.setattr(wire.decoding, "_STATEMENT_TYPES", ())
    assert short == list(map(decoded, changed))
