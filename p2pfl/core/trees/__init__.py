"""Boosted trees as all models store them: `forest.py` predicts, and reads and writes XGBoost's JSON format."""
