"""Using a trained model: predictions, metrics, importance, reasons, cut-offs and files for other programs."""
