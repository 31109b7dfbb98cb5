# Settings shared by all three servers. Names, addresses and passwords are set in compose/patroni.yaml.
scope: demo # Patroni stores its keys under /service/demo/.

etcd3:
  hosts: [n1:2379, n2:2379, n3:2379]
  protocol: https
  cacert: /certs/etcd-ca.crt
  cert: /certs/patroni.etcd.crt
  key: /certs/patroni.etcd.key

restapi:
  listen: 0.0.0.0:8008

bootstrap:
  dcs: # Applied only at bootstrap. Use `patronictl edit-config` for later changes.
    ttl: 20
    loop_wait: 3
    retry_timeout: 5
    synchronous_mode: true # Prevents the loss of committed transactions during a failover.
    postgresql: {use_pg_rewind: true}
  initdb: [data-checksums, {encoding: UTF8}]

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgresql
  pgpass: /tmp/pgpass
  parameters: {unix_socket_directories: /tmp}
  basebackup: {checkpoint: fast}
  pg_hba:
    - local all all peer
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
