"""Who has spoiled a sum: the proofs of lies, and whom to suspend where nothing can be proven."""
