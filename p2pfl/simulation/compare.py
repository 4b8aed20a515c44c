"""The former place of `p2pfl.lab.results.comparison`; programs written for release 0.1.0 import it here."""

from p2pfl.lab.results.comparison import *  # noqa: F403
from p2pfl.lab.results.labels import *  # noqa: F403
