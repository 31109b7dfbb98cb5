# Grow the cluster to five nodes. In .env:
#   COMPOSE_FILE=compose.yaml:five.yaml
# n4 and n5 join as learners and become voters once they have caught up. To return to three nodes,
# see docs/operations/compose.md.

services:
  certs:
    command: [n1, n2, n3, n4, n5]
    volumes:
      - n4-certs:/certs/n4
      - n5-certs:/certs/n5

  restore:
    volumes: ["n4:/nodes/n4", "n5:/nodes/n5"]

  invite: # Adds n4 and n5 to the cluster if they are not members yet, then exits.
    image: ${DKV_IMAGE}
    pull_policy: never
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on:
      certs: {condition: service_completed_successfully}
      n1: {condition: service_started}
      n2: {condition: service_started}
      n3: {condition: service_started}
    entrypoint: [dkvctl]
    command: [member, set, --no-wait, n1, n2, n3, n4, n5]
    healthcheck: {disable: true}
    environment:
      DKVCTL_ENDPOINT: n1:3000 n2:3000 n3:3000
      DKVCTL_CERTS: /certs
    volumes: ["admin-certs:/certs:ro"]

  n4:
    extends: {file: node.yaml, service: node}
    depends_on: &invited
      invite: {condition: service_completed_successfully}
    environment: {DKV_NAME: n4}
    ports: ["${DKV_BIND}:${DKV_PORT_N4}:3000"]
    volumes: ["n4:/data", "n4-certs:/certs:ro"]

  n5:
    extends: {file: node.yaml, service: node}
    depends_on: *invited
    environment: {DKV_NAME: n5}
    ports: ["${DKV_BIND}:${DKV_PORT_N5}:3000"]
    volumes: ["n5:/data", "n5-certs:/certs:ro"]

volumes:
  n4: {}
  n5: {}
  n4-certs: {}
  n5-certs: {}
