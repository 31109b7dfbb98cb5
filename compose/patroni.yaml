# Three PostgreSQL servers managed by Patroni, which uses dkv's etcd API for leader election. In .env:
#   COMPOSE_FILE=compose.yaml:etcd.yaml:patroni.yaml
# See docs/etcd-applications.md for details.

x-server: &server
  # Each server builds the image, from cached layers. Compose would otherwise try to pull it.
  build:
    context: patroni
    args:
      BASE_IMAGE: ${DKV_BASE_IMAGE}
      PIP_INDEX_URL: ${PIP_INDEX_URL}
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 1m
  shm_size: 256m
  dns_opt: ["timeout:1", "attempts:1"]
  depends_on:
    patroni-user: {condition: service_completed_successfully}

x-passwords: &passwords
  PATRONI_SUPERUSER_PASSWORD: ${POSTGRES_PASSWORD}
  PATRONI_REPLICATION_PASSWORD: ${POSTGRES_PASSWORD}
  PATRONI_RESTAPI_USERNAME: postgres
  PATRONI_RESTAPI_PASSWORD: ${POSTGRES_PASSWORD}

services:
  certs:
    environment:
      DKV_CERT_ETCD_USERS: patroni
    volumes: ["patroni-certs:/certs/patroni"]

  patroni-user: # Creates the patroni user with access to /service/demo/ only, then exits.
    extends: {file: node.yaml, service: setup}
    depends_on: [n1, n2, n3]
    command: dkvctl access grant patroni --write /service/demo/
    volumes: ["admin-certs:/certs:ro"]

  pg1:
    <<: *server
    environment:
      <<: *passwords
      PATRONI_NAME: pg1
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: pg1:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: pg1:8008
    ports: ["${DKV_BIND}:${POSTGRES_PORT_1}:5432"]
    volumes: ["pg1:/data", "patroni-certs:/certs:ro"]

  pg2:
    <<: *server
    environment:
      <<: *passwords
      PATRONI_NAME: pg2
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: pg2:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: pg2:8008
    ports: ["${DKV_BIND}:${POSTGRES_PORT_2}:5432"]
    volumes: ["pg2:/data", "patroni-certs:/certs:ro"]

  pg3:
    <<: *server
    environment:
      <<: *passwords
      PATRONI_NAME: pg3
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: pg3:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: pg3:8008
    ports: ["${DKV_BIND}:${POSTGRES_PORT_3}:5432"]
    volumes: ["pg3:/data", "patroni-certs:/certs:ro"]

volumes:
  patroni-certs: {}
  pg1: {}
  pg2: {}
  pg3: {}
