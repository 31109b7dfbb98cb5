# Serve the etcd API on all three nodes, with TLS and authentication. In .env:
#   COMPOSE_FILE=compose.yaml:etcd.yaml
# Other containers connect to https://NODE:2379. The admin user authenticates with the certificate
# admin.etcd.crt. See docs/operations/compose.md.

x-port: &port
  DKV_LISTEN_ETCD: :2379
  DKV_ETCD_CLIENT_CERT_AUTH: ${DKV_ETCD_CLIENT_CERT_AUTH}
  DKV_ETCD_SHARED_USER: ${DKV_ETCD_SHARED_USER}
  DKV_ETCD_MEMORY_MAX: ${DKV_ETCD_MEMORY_MAX}

services:
  certs:
    environment:
      DKV_CERT_ETCD_HOSTS: ${DKV_ETCD_HOSTS}

  n1:
    environment: *port
    ports: ["${DKV_BIND}:${DKV_ETCD_PORT_N1}:2379"]

  n2:
    environment: *port
    ports: ["${DKV_BIND}:${DKV_ETCD_PORT_N2}:2379"]

  n3:
    environment: *port
    ports: ["${DKV_BIND}:${DKV_ETCD_PORT_N3}:2379"]

  etcd-admin: # Creates the admin user for the etcd API, then exits.
    extends: {file: node.yaml, service: setup}
    depends_on: [n1, n2, n3]
    command: [dkvctl, access, role, assign, admin, admin]
    volumes: ["admin-certs:/certs:ro"]
