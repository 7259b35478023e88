"""The HTTP machinery of the admin API: route declarations, errors and connection limits."""
