# A forwarder for hosts behind NAT, on a small VM with a public address (docs/guides/networks.md):
#   GRAPEVINE_SECRET=$(cat cluster.secret) docker compose --file docker/forwarder.yml up --detach
name: grapevine-forwarder

services:
  forwarder:
    image: ${PEER_IMAGE:-grapevine:cpu}
    build:
      context: ..
      dockerfile: docker/Dockerfile
    command: [forward, --listen, "0.0.0.0:7000"]
    environment:
      GRAPEVINE_SECRET: ${GRAPEVINE_SECRET:?set it to the secret of the cluster}
    ports: ["${FORWARDER_PORT:-7000}:7000"]
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
