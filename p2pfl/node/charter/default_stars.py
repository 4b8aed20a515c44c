"""The default of `averaging.stars`, which drafts get. In the charter the key is optional, so stored hashes stay."""

from p2pfl.core.charter import Charter


def with_filled_stars(draft: Charter) -> Charter:
    """Return a draft that fills the gaps between its stars, unless it has chosen a draw.

    Where the key can change no draw, it is removed, because older releases would refuse it for nothing.
    """
    averaging = draft.averaging
    stars = (averaging.stars or "filled") if averaging.can_fill_stars else None
    return draft.model_copy(update={"averaging": averaging.model_copy(update={"stars": stars})})
