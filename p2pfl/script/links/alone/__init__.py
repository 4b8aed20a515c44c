"""`p2pfl run --alone`: a script under a job's terms, on one member's real data, without any peer."""
