"""Finds the members whose own sums follow from the totals of jobs with different members."""

from collections.abc import Collection, Iterator


def isolated_members(groups: list[Collection[str]], colluders: int) -> Iterator[str]:
    """Yield each member whose own sums so many colluders can work out from the totals of these groups."""
    from p2pfl.gossip.theory.leakage import isolating_set  # noqa: PLC0415 - few peers ever need it
    from p2pfl.gossip.theory.sums import group_sums  # noqa: PLC0415

    names = sorted({name for group in groups for name in group})
    while names:
        numbered_groups = []  # each group's members that are not yet exposed, as indices into `names`
        for group in groups:
            if indices := [index for index, name in enumerate(names) if name in group]:
                numbered_groups.append(indices)
        # Which member's sums are the easiest to isolate, and how many colluders does that take at least?
        isolation = isolating_set(group_sums(numbered_groups, released=True))
        if isolation is None or isolation.at_least > colluders:
            return
        yield names.pop(isolation.victim)  # Its sums are known from here on, which may expose the next.
