"""`p2pfl doctor`: checks of this member, and questions to the others."""
