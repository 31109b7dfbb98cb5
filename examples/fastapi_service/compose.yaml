# Two replicas of the service, as an overlay for the secured three-node cluster in compose/:
#   cd compose
#   docker compose -f compose.yaml -f ../examples/fastapi_service/compose.yaml up -d --build
# As in any overlay, paths are relative to the first file.

x-replica: &replica
  build:
    context: ..
    dockerfile: examples/fastapi_service/Dockerfile
    args:
      BASE_IMAGE: ${DKV_BASE_IMAGE}
      PIP_INDEX_URL: ${PIP_INDEX_URL}
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # Docker forwards lookups for a stopped node to an external DNS server, so keep the timeout short.
  dns_opt: ["timeout:1", "attempts:1"]
  depends_on:
    greeter-access: {condition: service_completed_successfully}
  environment:
    DKVCTL_ENDPOINT: n1:3000 n2:3000 n3:3000
    DKVCTL_CERT: /certs/greeter.cert
    DKVCTL_KEY: /certs/greeter.key
    DKVCTL_CACERT: /certs/trust
  volumes: ["greeter-certs:/certs:ro"]

services:
  certs:
    environment:
      DKV_CERT_CLIENTS: greeter
    volumes: ["greeter-certs:/certs/greeter"]

  greeter-access: # Lets the service read its configuration and write its own keys.
    extends: {file: node.yaml, service: setup}
    depends_on: [n1, n2, n3]
    command: dkvctl access grant greeter --read config/greeter/ --write greeter/
    volumes: ["admin-certs:/certs:ro"]

  web1:
    <<: *replica
    hostname: web1
    ports: ["127.0.0.1:${GREETER_PORT_1:-8001}:8000"]

  web2:
    <<: *replica
    hostname: web2
    ports: ["127.0.0.1:${GREETER_PORT_2:-8002}:8000"]

volumes:
  greeter-certs: {}
