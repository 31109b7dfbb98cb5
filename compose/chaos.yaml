# Inject faults into the cluster under load, and check that all responses are linearizable. In .env:
#   COMPOSE_FILE=compose.yaml:chaos.yaml
# Then run `docker compose run --rm chaos`. Do not run this against a cluster in use.

services:
  chaos:
    image: ${DKV_IMAGE}
    pull_policy: never
    init: true
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    cap_add: [DAC_OVERRIDE] # Required to read the admin key.
    user: "0:0" # Access to the Docker socket is already equivalent to root on the host.
    security_opt: ["no-new-privileges:true"]
    profiles: [chaos]
    depends_on:
      n1: {condition: service_started}
      n2: {condition: service_started}
      n3: {condition: service_started}
    entrypoint: [python3, /chaos.py]
    healthcheck: {disable: true}
    environment:
      COMPOSE_PROJECT_NAME: ${COMPOSE_PROJECT_NAME}
      DKV_CHAOS_SECONDS: ${DKV_CHAOS_SECONDS}
      DKV_CHAOS_SEED: ${DKV_CHAOS_SEED}
      DKVCTL_ENDPOINT: n1:3000 n2:3000 n3:3000
      DKVCTL_CERT: /certs/admin.cert
      DKVCTL_KEY: /certs/admin.key
      DKVCTL_CACERT: /certs/trust
    volumes:
      - admin-certs:/certs:ro
      - ./chaos.py:/chaos.py:ro
      - ${DKV_DOCKER_SOCKET}:/var/run/docker.sock
