# docker compose -f packaging/compose-discovery.yaml up -d
# docker compose -f packaging/compose-discovery.yaml up -d --scale app=5
# Needs the image accord-lb. Run `docker load` on a release's image archive and set ACCORD_VERSION to
# its version, or build the image from Containerfile.
# http://127.0.0.1:8080 balances between the containers that have the label lb.upstream.

services:
  lb:
    image: accord-lb:${ACCORD_VERSION:-latest}
    pull_policy: never  # Accord is not published, so a registry would return an unrelated image.
    hostname: lb  # The instance is named after its host.
    ports: ["8080:8080"]
    volumes: ["state:/var/lib/lb"]
    configs: [{source: lb.toml, target: /etc/lb/lb.toml}]
    stop_grace_period: 60s  # Must exceed instance.shutdown_delay plus instance.drain_timeout.
    restart: unless-stopped
  # Only this container has the Docker socket. It has no network, so clients cannot reach it.
  agent:
    image: accord-lb:${ACCORD_VERSION:-latest}
    pull_policy: never
    command: docker --admin unix:/var/lib/lb/admin.sock
    user: root
    network_mode: none
    volumes: ["/var/run/docker.sock:/var/run/docker.sock", "state:/var/lib/lb:ro"]
    healthcheck: {disable: true}  # The check in Containerfile is for an instance.
    depends_on: [lb]
    restart: unless-stopped
  app:
    image: nginx
    labels:
      lb.upstream: app
    deploy: {replicas: 2}
    depends_on: [agent]  # Compose then stops the agent last, so it removes these containers.
    restart: unless-stopped

volumes:
  state:

configs:
  lb.toml:
    content: |
      [admin]
      address = "unix:/var/lib/lb/admin.sock"

      [listener.web]
      address = ":8080"

      [upstream.app]
      health = { path = "/" }
