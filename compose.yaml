# Three nodes on one machine, for trying Roster in containers: `docker compose up --build`
# The APIs are at http://127.0.0.1:7401, 7402 and 7403, Prometheus at http://127.0.0.1:9090.
# `docker compose down --volumes` deletes all data.

x-node: &node
  image: roster
  build: .
  # Roster writes only to its data directory and needs no capabilities.
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # Every node also has the alias `roster`, which Prometheus queries to discover the registered instances.
  networks: { default: { aliases: [roster] } }

x-environment: &environment
  # The same list on every node. The cluster forms automatically once all three are running.
  ROSTER_CLUSTER: 1=roster-1:7500,2=roster-2:7500,3=roster-3:7500
  # Listen on all addresses of the container, so that the other nodes and the published port reach this node.
  ROSTER_LISTEN: 0.0.0.0:7400
  ROSTER_PEER_LISTEN: 0.0.0.0:7500
  # Anyone who can reach the ports can read and change everything. Here that means only the containers on this network
  # and the users of this machine, because the ports below are published on 127.0.0.1. Before you publish them on other
  # addresses, secure the nodes: docs/operating/security.md describes ROSTER_CERTS, which replaces this setting.
  ROSTER_ALLOW_UNAUTHENTICATED: "true"
  # Reject requests for any other host name except localhost, so that a web page cannot reach the published ports
  # through DNS rebinding.
  ROSTER_HOST_NAMES: roster,roster-1,roster-2,roster-3

services:
  roster-1:
    <<: *node
    environment: { <<: *environment, ROSTER_NODE_ID: 1, ROSTER_ADVERTISE_API: "roster-1:7400" }
    ports: ["127.0.0.1:7401:7400"]
    volumes: ["roster-1:/var/lib/roster"]
  roster-2:
    <<: *node
    environment: { <<: *environment, ROSTER_NODE_ID: 2, ROSTER_ADVERTISE_API: "roster-2:7400" }
    ports: ["127.0.0.1:7402:7400"]
    volumes: ["roster-2:/var/lib/roster"]
  roster-3:
    <<: *node
    environment: { <<: *environment, ROSTER_NODE_ID: 3, ROSTER_ADVERTISE_API: "roster-3:7400" }
    ports: ["127.0.0.1:7403:7400"]
    volumes: ["roster-3:/var/lib/roster"]

  # Scrapes the nodes and evaluates the alert rules.
  prometheus:
    image: prom/prometheus:v3.5.0
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus

volumes:
  roster-1:
  roster-2:
  roster-3:
  prometheus:
