"""The local steps of a real peer: plain, with an algorithm, with noise, or with early stopping."""
