"""The arithmetic of a masked sum: fixed-point values, masks, secret shares, checksums and noise."""
