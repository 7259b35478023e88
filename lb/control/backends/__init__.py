"""Backend state in the controller: service discovery, health checks, ejections and overrides."""
