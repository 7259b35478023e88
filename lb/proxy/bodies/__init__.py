"""Request and response bodies in transit: buffering, replay for retries, splicing and tunnels."""
