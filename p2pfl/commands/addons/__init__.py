"""The commands of the add-ons: `p2pfl study` and `p2pfl vertical`."""
