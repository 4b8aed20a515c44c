"""`p2pfl topology`: its reports, tables and pictures."""
