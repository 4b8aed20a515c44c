"""What operators watch: status, logs, metrics and health checks."""
