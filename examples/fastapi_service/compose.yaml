# Two replicas of the service, with the secured three-node cluster. README.md shows how to start them.
include:
  - ../../compose/compose.yaml

x-replica: &replica
  build:
    context: ../..
    dockerfile: examples/fastapi_service/Dockerfile
    args: [BASE_IMAGE, PIP_INDEX_URL]
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # Docker forwards lookups for a stopped node to an external DNS server, so keep the timeout short.
  dns_opt: ["timeout:1", "attempts:1"]
  depends_on:
    n1: {condition: service_healthy}
  env_file:
    - {path: dkv.env, required: false} # Sets DKVCTL_BUNDLE.

services:
  web1:
    <<: *replica
    hostname: web1
    ports: ["127.0.0.1:${GREETER_PORT_1:-8001}:8000"]

  web2:
    <<: *replica
    hostname: web2
    ports: ["127.0.0.1:${GREETER_PORT_2:-8002}:8000"]
