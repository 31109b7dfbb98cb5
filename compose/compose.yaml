# A secure three-node cluster. Start it with `make compose-up`, or with `docker compose up -d` in
# this directory. All settings are in .env. Use the ctl service to run dkvctl:
#   docker compose run --rm ctl put greeting hello
#   docker compose run --rm ctl status
# To add an overlay, or to include this file in your own project, see docs/operations/compose.md.

x-endpoints: &endpoints n1:3000 n2:3000 n3:3000

x-certified: &certified
  certs: {condition: service_completed_successfully}

x-repository: &repository
  DKV_BACKUP_URL: ${DKV_BACKUP_URL:-}
  DKV_BACKUP_DIRECTORY: ${DKV_BACKUP_DIRECTORY:-./backups}

# A bind mount, because `docker compose down --volumes` must not delete backups.
x-backup-directory: &backup-directory ${DKV_BACKUP_DIRECTORY:-./backups}:/backups

services:
  certs: # Creates the CA and all certificates, then exits.
    image: ${DKV_IMAGE}
    build:
      context: ..
      dockerfile: compose/Dockerfile
      args:
        BASE_IMAGE: ${DKV_BASE_IMAGE}
        PIP_INDEX_URL: ${PIP_INDEX_URL}
    entrypoint: [dkv-certs]
    command: [n1, n2, n3]
    environment:
      DKV_CERT_DAYS: ${DKV_CERT_DAYS}
      DKV_CERT_BACKUP_AGENT: backup-agent
      DKV_CERT_DASHBOARD_ROLE: ${DKV_DASHBOARD_ROLE}
    user: "0:0" # Root is required to change the owner of the files.
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE]
    security_opt: ["no-new-privileges:true"]
    network_mode: none
    healthcheck: {disable: true}
    volumes:
      - authority:/authority
      - admin-certs:/certs/admin
      - backup-certs:/certs/backup
      - dashboard-certs:/certs/dashboard
      - n1-certs:/certs/n1
      - n2-certs:/certs/n2
      - n3-certs:/certs/n3

  n1:
    extends: {file: node.yaml, service: node}
    depends_on: *certified
    environment: {DKV_NAME: n1}
    ports: ["${DKV_BIND}:${DKV_PORT_N1}:3000"]
    volumes: ["n1:/data", "n1-certs:/certs:ro"]

  n2:
    extends: {file: node.yaml, service: node}
    depends_on: *certified
    environment: {DKV_NAME: n2}
    ports: ["${DKV_BIND}:${DKV_PORT_N2}:3000"]
    volumes: ["n2:/data", "n2-certs:/certs:ro"]

  n3:
    extends: {file: node.yaml, service: node}
    depends_on: *certified
    environment: {DKV_NAME: n3}
    ports: ["${DKV_BIND}:${DKV_PORT_N3}:3000"]
    volumes: ["n3:/data", "n3-certs:/certs:ro"]

  dashboard: # To print the login link: docker compose exec dashboard cat /tmp/link
    image: ${DKV_IMAGE}
    pull_policy: never
    init: true
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    mem_limit: 256m
    pids_limit: 64
    depends_on: *certified
    entrypoint: [dkvctl]
    # Use the same port in the container as on the host, so that the login link works on the host.
    command: [dashboard, --listen, "0.0.0.0:${DKV_DASHBOARD_PORT}", --link-file, /tmp/link]
    healthcheck:
      test: [CMD, python3, -c, "from socket import *; create_connection(('127.0.0.1', ${DKV_DASHBOARD_PORT}), 3)"]
    environment:
      DKVCTL_ENDPOINT: *endpoints
      DKVCTL_CACERT: /certs/trust
      DKVCTL_CERT: /certs/dashboard-${DKV_DASHBOARD_ROLE}.cert
      DKVCTL_KEY: /certs/dashboard-${DKV_DASHBOARD_ROLE}.key
      DKVCTL_DASHBOARD_SECRET: ${DKV_DASHBOARD_SECRET}
    ports: ["127.0.0.1:${DKV_DASHBOARD_PORT}:${DKV_DASHBOARD_PORT}"]
    volumes: ["dashboard-certs:/certs:ro"]

  backup-setup: # Prepares the backup directory and tells Prometheus about the agent, then exits.
    extends: {file: node.yaml, service: setup}
    depends_on: *certified
    command: [dkv-backup, setup]
    environment: *repository
    user: "0:0" # Root is required to change the owner of the directory.
    cap_add: [CHOWN, DAC_OVERRIDE]
    network_mode: none
    volumes: [*backup-directory, "backup-target:/targets"]

  backup: # The backup agent, idle unless DKV_BACKUP_URL is set. Also: docker compose run --rm backup list
    image: ${DKV_IMAGE}
    pull_policy: never
    init: true
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    mem_limit: ${DKV_NODE_MEMORY}
    pids_limit: 512 # The object store's client starts a thread for each of the host's CPUs.
    depends_on:
      backup-setup: {condition: service_completed_successfully}
    entrypoint: [dkv-backup]
    command: [run]
    healthcheck: {disable: true}
    env_file: ${DKV_BACKUP_ENV_FILE:-cloud.env}
    environment:
      <<: *repository
      DKV_BACKUP_RECIPIENT: ${DKV_BACKUP_RECIPIENT:-}
      DKV_BACKUP_NO_ENCRYPTION: ${DKV_BACKUP_NO_ENCRYPTION:-}
      DKV_BACKUP_INTERVAL: ${DKV_BACKUP_INTERVAL:-}
      DKV_BACKUP_SNAPSHOT_INTERVAL: ${DKV_BACKUP_SNAPSHOT_INTERVAL:-}
      DKV_BACKUP_RETENTION: ${DKV_BACKUP_RETENTION:-}
      DKV_BACKUP_METRICS_ADDRESS: :9381
      DKVCTL_ENDPOINT: *endpoints
      DKVCTL_CACERT: /certs/trust
      DKVCTL_CERT: /certs/backup-agent.cert
      DKVCTL_KEY: /certs/backup-agent.key
    volumes: [*backup-directory, "backup-certs:/certs:ro"]

  # The first step of `make compose-restore`. From then on, nodes without data wait for a restored
  # member instead of bootstrapping an empty cluster. See node.sh.
  restore-guard:
    extends: {file: node.yaml, service: setup}
    profiles: [restore]
    image: ${DKV_BASE_IMAGE} # Building dkv's image may fail too.
    command: [sh, -c, touch /restore-guard/on && sync /restore-guard]
    user: "0:0" # The volume belongs to root until a node has used it.
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    volumes: ["restore-guard:/restore-guard"]

  restore: # Used by `make compose-restore`. It extends a node to share its bootstrap settings.
    extends: {file: node.yaml, service: node}
    profiles: [restore]
    restart: "no"
    pids_limit: 512
    entrypoint: [dkv-backup]
    healthcheck: {disable: true}
    env_file: ${DKV_BACKUP_ENV_FILE:-cloud.env}
    environment: *repository
    volumes:
      - *backup-directory
      - backup-certs:/certs:ro
      - n1:/nodes/n1
      - n2:/nodes/n2
      - n3:/nodes/n3

  ctl: # Runs dkvctl as the admin: docker compose run --rm ctl COMMAND
    image: ${DKV_IMAGE}
    pull_policy: never
    profiles: [tools]
    init: true
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    entrypoint: [dkvctl]
    command: [status]
    working_dir: /tmp
    healthcheck: {disable: true}
    environment:
      DKVCTL_ENDPOINT: *endpoints
      DKVCTL_CERTS: /certs
    volumes: ["admin-certs:/certs:ro"]

volumes:
  authority: {}
  admin-certs: {}
  backup-certs: {}
  backup-target: {}
  dashboard-certs: {}
  restore-guard: {}
  n1: {}
  n2: {}
  n3: {}
  n1-certs: {}
  n2-certs: {}
  n3-certs: {}
