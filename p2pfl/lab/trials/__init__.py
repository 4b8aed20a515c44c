"""How long the trials of a script would take at real sites: `p2pfl compare TRIAL TRIAL --sites TABLE`."""
