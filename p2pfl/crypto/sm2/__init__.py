"""The SM2 curve, its key exchange and its signatures, for the suite `gm`."""
