"""What people see of a transfer."""

from p2pfl.node.monitoring.status_file import Progress
from p2pfl.node.network.transfers import Meter, read_meters, transfers_text


def test_a_transfer_shows_after_a_few_seconds_with_its_recent_rate():
    meter = Meter("id", "sending", "model data", 100_000_000, now=0)

    def after(megabytes, now):
        meter.add(megabytes * 10**6)
        return transfers_text(read_meters([meter], {"id": "b"}, now))

    assert after(1, now=1) == ""
    assert after(9, now=10) == "sending model data to b: 10.0 MB of 100 MB at 1.0 MB/s, 1:30 left"
    assert after(0, now=1000) == "sending model data to b: 10.0 MB of 100 MB, no progress"
    assert after(60, now=1030).endswith("70.0 MB of 100 MB at 2.0 MB/s, 0:15 left")
    assert after(30, now=1045) == ""


def test_a_killed_peer_shows_no_transfers_and_a_line_names_only_a_few():
    transfers = read_meters([Meter("b", "receiving", "model data", 9, now=0)] * 9, {}, now=500)
    progress = Progress(written_at=100.0, started_at=0.0, transfers=transfers)
    assert transfers_text(progress.running_transfers(101)).count("receiving") == 4
    assert not progress.running_transfers(200)


def test_a_transfer_with_slow_pieces_never_reads_no_progress():
    meter = Meter("b", "receiving", "model data", 10**7, now=0)
    for now in range(5, 1000, 5):
        if now % 200 == 0:
            meter.add(2**20)
        text = transfers_text(read_meters([meter], {}, now))
        assert text.endswith("left") if meter.done else not text
