"""The settings of a scenario, its files, and users' own classes in it."""
