"""Lets a restarted script have another learning rate. A kept optimizer's state would silently bring back the old one.

The state is stored with the rate that the script began with. If the next script begins with another, the stored rates
are scaled alike, so that a schedule goes on where it was.
"""

import math

from p2pfl.script.warning import Mistake, warn


def correction(before: float, now: float, stored: float, *, is_scheduled: bool = False) -> float:
    """Return the factor for a `stored` rate, from the first rates of the earlier script and this one; 0 is unknown."""
    has_loaded_it = now == stored and not is_scheduled  # from a checkpoint of its own; a schedule knows its first rate
    is_same = math.isclose(now, before, rel_tol=2**-23)  # One of them may have been a tensor of float32.
    if not before or not now or is_same or has_loaded_it:
        return 1.0
    factor = now / before
    if stored and stored != before and not is_scheduled:
        # The script changes its rate itself, so `now` may be from its own checkpoint. Scaling would repeat that decay.
        factor = min(now / stored, 1.0)
    warn(
        Mistake(
            "rate-changed",
            f"this script's learning rate is {now:.3g}, and was {before:.3g} before the restart",
            f"the optimizer in keep goes on at {stored * factor:.3g}",
        )
    )
    return factor
