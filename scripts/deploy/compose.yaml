# Three nodes on one machine, with TLS and authorization. See docs/start/install.md.
#
# This is for development and trials: the nodes share a disk, and the certificate cannot be renewed.
name: bristlecone

x-container: &container
  image: ${BRISTLECONE_IMAGE:-bristlecone:0.1.0}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    setup: {condition: service_completed_successfully}
  restart: unless-stopped
  stop_grace_period: 30s
  mem_limit: 1g
  ulimits: {nofile: 65536}
  healthcheck:
    test: [CMD, bristlecone, cluster, health]
    interval: 10s
    start_period: 60s
  environment:
    BRISTLECONE_DATA_DIR: /var/lib/bristlecone
    BRISTLECONE_LISTEN: 0.0.0.0:7233
    BRISTLECONE_UI_PORT: "8233"
    BRISTLECONE_BOOTSTRAP_EXPECT: "3"
    BRISTLECONE_JOIN: n1:7234,n2:7234,n3:7234
    BRISTLECONE_TLS_CERT: /etc/bristlecone/server.crt
    BRISTLECONE_TLS_KEY: /etc/bristlecone/server.key
    BRISTLECONE_JOIN_TOKEN_FILE: /etc/bristlecone/join-token
    BRISTLECONE_ADMIN_KEY_FILE: /etc/bristlecone/admin-key
    # For the health check, and for `docker compose exec n1 bristlecone cluster …`.
    BRISTLECONE_API_KEY_FILE: /etc/bristlecone/admin-key
    TEMPORAL_TLS_SERVER_CA_CERT_PATH: /etc/bristlecone/ca.crt

services:
  # Generates the certificate and secrets once, and deletes the keys that no node should be able to read.
  setup:
    <<: *container
    network_mode: none
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        cd /etc/bristlecone
        test -s admin-key || bristlecone cert init --dir . --host n1,n2,n3 --ttl 3600d --force >/dev/null
        rm -rf ca.key client-ca.key clients
    volumes: ["secrets:/etc/bristlecone"]
  n1:
    <<: *node
    command: [start, --node-name=n1, "--advertise=n1:7233"]
    ports: ["127.0.0.1:7233:7233", "127.0.0.1:7243:7243", "127.0.0.1:8233:8233"]
    volumes: ["n1:/var/lib/bristlecone", "secrets:/etc/bristlecone:ro"]
  n2:
    <<: *node
    command: [start, --node-name=n2, "--advertise=n2:7233"]
    ports: ["127.0.0.1:7333:7233", "127.0.0.1:7343:7243", "127.0.0.1:8333:8233"]
    volumes: ["n2:/var/lib/bristlecone", "secrets:/etc/bristlecone:ro"]
  n3:
    <<: *node
    command: [start, --node-name=n3, "--advertise=n3:7233"]
    ports: ["127.0.0.1:7433:7233", "127.0.0.1:7443:7243", "127.0.0.1:8433:8233"]
    volumes: ["n3:/var/lib/bristlecone", "secrets:/etc/bristlecone:ro"]

volumes:
  secrets:
  n1:
  n2:
  n3:
