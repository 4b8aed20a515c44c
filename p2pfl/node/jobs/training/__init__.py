"""A training: its terms, its job, and the run of a peer. `p2pfl peer` runs the same code as a job does."""
