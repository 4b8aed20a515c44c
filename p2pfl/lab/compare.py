"""Names that programs import from here; see `p2pfl.lab.results.comparison`."""

from p2pfl.lab.results.comparison import *  # noqa: F403
