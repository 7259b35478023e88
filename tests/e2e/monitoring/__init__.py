"""Status, metrics, logs and the description of the admin API."""
