"""The upload log's format: what was written is read again, and every kind of damage is noticed."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.upload_log import Uploading, Voted
from p2pfl.node.disk.state_file import Owner, Unusable
from p2pfl.node.disk.upload_log import (
    UPLOAD_LOG_MAGIC,
    LogContents,
    make_frame,
    parse_upload_log,
    render_upload_log,
)

CHARTER, PEER = bytes(range(32)), PeerId("12D3KooWone")
SESSION = bytes(range(32, 64))


def uploading(number: int) -> Uploading:
    return Uploading(Round(number), SESSION)


def voted(number: int, *survivors: int) -> Voted:
    return Voted(Round(number), SESSION, survivors or (0, 1, 3))


def log_of(*records: Uploading | Voted, **values: Any) -> bytes:
    return render_upload_log(Owner(CHARTER.hex(), PEER), LogContents(records, **values))[0]


OWNER = Owner(CHARTER.hex(), PEER)
RECORDS = (uploading(3), voted(3), uploading(4), voted(4, *range(40)))
LEDGER = log_of(*RECORDS, pruned_records=7, newest_checkpoint=3)


def test_an_upload_log_reads_what_was_written() -> None:
    assert parse_upload_log(LEDGER, OWNER) == LogContents(RECORDS, 7, 3)


def test_an_upload_log_cut_anywhere_is_torn_or_shorter_and_never_something_else() -> None:
    shorter = [log_of(*RECORDS[:n], pruned_records=7, newest_checkpoint=3) for n in range(len(RECORDS) + 1)]
    for size in range(len(LEDGER)):
        if size < len(shorter[0]):
            with pytest.raises(Unusable, match=f"cut short to {size} bytes"):
                parse_upload_log(LEDGER[:size], OWNER)
            continue
        whole = max(n for n, content in enumerate(shorter) if len(content) <= size)
        told = parse_upload_log(LEDGER[:size], OWNER)
        assert told == LogContents(RECORDS[:whole], 7, 3, torn=size > len(shorter[whole]))


@pytest.mark.parametrize("zeros", [1, 8, 100, 5000])
def test_zeros_at_the_end_are_a_torn_write(zeros: int) -> None:
    assert parse_upload_log(LEDGER + bytes(zeros), OWNER) == LogContents(RECORDS, 7, 3, torn=True)


def test_no_flipped_bit_of_an_upload_log_goes_unseen() -> None:
    for position in range(len(LEDGER)):
        for bit in range(8):
            content = bytearray(LEDGER)
            content[position] ^= 1 << bit
            with pytest.raises(Unusable, match="damaged"):
                parse_upload_log(bytes(content), OWNER)


def test_frames_taken_out_or_exchanged_are_seen() -> None:
    ends = [len(log_of(*RECORDS[:n], pruned_records=7, newest_checkpoint=3)) for n in range(len(RECORDS) + 1)]
    frames = [LEDGER[start:end] for start, end in zip([0, *ends], ends, strict=False)]
    for order in ([0, 2, 3, 4], [0, 1, 3, 4], [0, 1, 2, 4], [0, 2, 1, 3, 4], [0, 1, 1, 2], [0, 1, 2, 3, 4, 4]):
        with pytest.raises(Unusable, match="damaged"):
            parse_upload_log(b"".join(frames[place] for place in order), OWNER)


@given(content=st.binary(max_size=300))
def test_arbitrary_bytes_are_no_upload_log(content: bytes) -> None:
    for candidate in (content, UPLOAD_LOG_MAGIC + content):
        with pytest.raises(Unusable):
            parse_upload_log(candidate, OWNER)


@pytest.mark.parametrize(
    "body", [b"", b"[]", b"7", b"\xff", b'["uploading", 1]', b'["uploading", 1, "zz"]', b'["voted", 1, "00"]',
             b'["voted", 1, "00", 3]', b'["other", 1, "00"]', b'["uploading", 1, "00", []]', b"[" * 5000,
             b'["uploading", Infinity, "00"]'],
)  # fmt: skip
def test_whole_frames_that_say_nothing_known_are_refused(body: bytes) -> None:
    _, digest = render_upload_log(OWNER, LogContents(RECORDS, 7, 3))
    with pytest.raises(Unusable, match="has a record with a valid checksum and invalid content"):
        parse_upload_log(LEDGER + make_frame(digest, body)[0], OWNER)
