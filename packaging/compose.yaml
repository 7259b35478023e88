# docker compose -f packaging/compose.yaml up
# Needs out/release/accord-lb-VERSION-linux-MACHINE.tar.gz, from a release or from `make -f packaging/Makefile release`.
# Runs two backends and one instance; http://127.0.0.1:8080 balances between the backends.

services:
  lb:
    build:
      context: ../out/release
      dockerfile: ../../packaging/Containerfile
    # For a TLS listener on ":8443" with HTTP/3, add "8443:8443" and "8443:8443/udp".
    ports: ["8080:8080"]
    volumes: ["state:/var/lib/lb"]
    configs: [{source: lb.toml, target: /etc/lb/lb.toml}]
    stop_grace_period: 60s  # Must exceed instance.shutdown_delay plus instance.drain_timeout.
  shop-app:  # The name must be unique among all projects that share a network.
    image: python:3.15-slim
    command: python -m http.server 80
    deploy: {replicas: 2}

volumes:
  state:

configs:
  lb.toml:
    content: |
      [admin]
      probe_address = "0.0.0.0:9902"

      [listener.web]
      address = ":8080"

      [upstream.app]
      backends = ["shop-app:80"]
      health = { path = "/" }
