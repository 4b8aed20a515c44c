"""Runs the scripts of vertical learning over links that may break, between members that may crash."""
