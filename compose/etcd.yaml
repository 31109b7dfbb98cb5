# The etcd port on the three nodes, with TLS and users:
#   docker compose -f compose.yaml -f etcd.yaml up -d
# Containers reach it at https://n1:2379, n2 and n3. The first user is admin, with the certificate
# admin.etcd.crt. docs/operations/compose.md says how to add others.

x-port: &port
  DKV_LISTEN_ETCD: :2379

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

  etcd-admin: # once: a certificate only names a user, and this gives the user its role
    extends: {file: node.yaml, service: setup}
    depends_on: [n1, n2, n3]
    command: [dkvctl, access, user, admin, --role, admin]
    volumes: ["admin-certs:/certs:ro"]
