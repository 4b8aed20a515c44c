"""The former place of `p2pfl.lab.theory.compress`; programs written for release 0.1.0 import it here."""

from p2pfl.core.former_paths import forward

__getattr__, __dir__ = forward(
    __name__, "p2pfl.lab.theory.compress", renamed={"Compressor": "Codec", "Quantise": "Quantize"}
)
