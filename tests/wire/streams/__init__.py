"""TCP relays, tunnels and other long-lived connections."""
