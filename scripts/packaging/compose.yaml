# One server with JetStream, whose streams are in a volume:
#
#     docker compose -f scripts/packaging/compose.yaml up --detach --wait
#
# It has no passwords, so only this machine and other services of this file reach its ports.
# The console is at http://127.0.0.1:8280.
name: trunkline

services:
  trunkline:
    image: trunkline
    build:
      context: ../..
      dockerfile: scripts/packaging/Dockerfile
    command: ["-js", "-sd", "/data", "-m", "8222", "--console", "0.0.0.0:8280"]
    ports:
      - "127.0.0.1:4222:4222"
      - "127.0.0.1:8222:8222"
      - "127.0.0.1:8280:8280"
    volumes:
      - data:/data
    restart: unless-stopped
    # Time to write what the streams still hold in memory.
    stop_grace_period: 1m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  data:
