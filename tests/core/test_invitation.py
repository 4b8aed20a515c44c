"""An invitation survives what mail programs do to a line, and says so if a part is missing."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.invitation import MAX_TEXT, PREFIX, Invitation, read_invitation

INVITATION = Invitation(
    "credit", "12D3KooWSVTGipRwME8hjfQCTBzoqT72Ap83MpcnydckcBnkLmsH", ("/dns4/peer.bank-a.example/tcp/4001",),
    "aes", bytes(range(32)), bytes(range(16)),
)  # fmt: skip
LINE = str(INVITATION)


def test_it_is_one_short_line_and_its_secret_is_in_no_log() -> None:
    assert len(LINE) < 300
    assert LINE.isprintable()
    assert " " not in LINE
    assert "secret" not in repr(INVITATION)


@pytest.mark.parametrize(
    "received",
    [
        LINE,
        f"\ufeff{LINE}\r\n",
        f"Dear colleagues,\nplease join us:\n\n  {LINE[:80]}\n  {LINE[80:]}\n",
        "".join(f"> {LINE[start : start + 70]}\n" for start in range(0, len(LINE), 70)),
        f'"{LINE}"',
    ],
    ids=["as sent", "Windows", "broken", "quoted", "with quotation marks"],
)
def test_it_is_read_however_it_arrived(received: str) -> None:
    assert read_invitation(received) == INVITATION


@pytest.mark.parametrize(
    ("received", "told"),
    [
        (LINE[:-5], "is not complete; copy the whole line"),
        (LINE[:100] + "x" + LINE[101:], "is not complete; copy the whole line"),
        (PREFIX, "is not complete; copy the whole line"),
        (PREFIX + "ä", "is not complete; copy the whole line"),
        ("hello", f"there is no invitation, which begins with {PREFIX}"),
        ("x" * (MAX_TEXT + 1), "there is no invitation"),
    ],
)
def test_what_is_none_is_told(received: str, told: str) -> None:
    with pytest.raises(InvalidConfig, match=told):
        read_invitation(received)
