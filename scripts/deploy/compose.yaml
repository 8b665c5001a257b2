# Three nodes on one machine, with TLS and authorization. See docs/start/install.md.
#
# This is for development and trials, because the nodes share a disk.
name: bristlecone

x-node: &node
  image: ${BRISTLECONE_IMAGE:-bristlecone:0.1.0}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s
  mem_limit: 1g
  environment:
    BRISTLECONE_BOOTSTRAP_EXPECT: "3"
    BRISTLECONE_JOIN: n1:7234,n2:7234,n3:7234
    # The first node to start creates the CA, the admin key and the join token here.
    BRISTLECONE_SECRETS_DIR: /etc/bristlecone

services:
  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:7233:7233", "127.0.0.1:7243:7243", "127.0.0.1:8233:8233"]
    volumes: ["n1:/var/lib/bristlecone", "secrets:/etc/bristlecone"]
  n2:
    <<: *node
    hostname: n2
    ports: ["127.0.0.1:7333:7233", "127.0.0.1:7343:7243", "127.0.0.1:8333:8233"]
    volumes: ["n2:/var/lib/bristlecone", "secrets:/etc/bristlecone"]
  n3:
    <<: *node
    hostname: n3
    ports: ["127.0.0.1:7433:7233", "127.0.0.1:7443:7243", "127.0.0.1:8433:8233"]
    volumes: ["n3:/var/lib/bristlecone", "secrets:/etc/bristlecone"]

volumes:
  secrets:
  n1:
  n2:
  n3:
