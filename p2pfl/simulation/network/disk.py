"""The disk of a simulated peer: it keeps the records of `p2pfl.core.upload_log` in memory.

A crash destroys the peer's protocol logic, and a restart builds it again from what is here.
"""

from dataclasses import replace

from p2pfl.core.upload_log import Answered, Checkpoint, NewEntries, Record, Revealing, Stepped, Uploading, Voted


class Disk:
    """What survives a crash of a peer.

    Attributes:
        checkpoint: the latest checkpoint; None before the first.
        records: the other records that are still needed, in the order in which they were written.
        answers: the records of what the peer has contributed to the sums of a study.
        entries: the lines of a consortium's ledger.
    """

    def __init__(self) -> None:
        self.checkpoint: Checkpoint | None = None
        self.records: list[Uploading | Stepped | Voted | Revealing] = []
        self.answers: list[Answered] = []
        self.entries: list[bytes] = []

    def write(self, record: Record) -> None:
        """Keep a record. A checkpoint replaces the previous one, and most records of earlier rounds."""
        if isinstance(record, Checkpoint):
            update = None if record.update is None else record.update.copy()
            join = tuple(map(bytes, record.join))
            self.checkpoint = replace(record, base=record.base.copy(), update=update, results=(), join=join)
            self.records = [kept for kept in self.records if kept.round >= record.round or isinstance(kept, Revealing)]
        elif isinstance(record, Answered):
            self.answers.append(record)
        elif isinstance(record, NewEntries):
            self.entries += record.lines
        else:
            self.records.append(record)
