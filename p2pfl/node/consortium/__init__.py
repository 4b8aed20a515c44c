"""A member's side of a consortium: its ledger and jobs on the disk, its decisions, and what its standing peer does."""
