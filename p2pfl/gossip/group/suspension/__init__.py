"""Suspends members from some sums, without proof and without an accusation."""
