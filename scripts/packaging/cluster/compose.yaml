# Three servers with JetStream, each with a volume of its own. See docs/operating/cluster.md.
#
#     docker compose -f scripts/packaging/cluster/compose.yaml up --detach --wait
#
# Clients need no password, so only this machine and other services of this file reach the ports.
# The console is at http://127.0.0.1:8280, and on 8281 and 8282 for n2 and n3.
name: trunkline-cluster

x-server: &server
  build:
    context: ../../..
    dockerfile: scripts/packaging/Dockerfile
  command: ["-c", "/etc/nats/cluster.conf"]
  configs:
    - { source: cluster, target: /etc/nats/cluster.conf }
  restart: unless-stopped
  # Lame duck mode, with more time than `lame_duck_duration`.
  stop_signal: SIGUSR2
  stop_grace_period: 1m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *server
    environment: { SERVER_NAME: n1 }
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222", "127.0.0.1:8280:8280"]
    volumes: ["n1:/data"]
  n2:
    <<: *server
    environment: { SERVER_NAME: n2 }
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222", "127.0.0.1:8281:8280"]
    volumes: ["n2:/data"]
  n3:
    <<: *server
    environment: { SERVER_NAME: n3 }
    ports: ["127.0.0.1:4224:4222", "127.0.0.1:8224:8222", "127.0.0.1:8282:8280"]
    volumes: ["n3:/data"]

configs:
  cluster:
    file: compose.conf

volumes:
  n1:
  n2:
  n3:
