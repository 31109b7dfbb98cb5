# The navigation of the site. Paths begin at the project's root. Every page must be here.
root: docs/README
subtrees:
  - caption: Tutorial
    entries:
      - file: docs/quick-start

  - caption: Tasks
    entries:
      - file: docs/dynamic-configuration
      - file: docs/locks
      - file: docs/watches
      - file: docs/service-discovery
      - file: docs/testing
      - file: bindings/README
        title: C++, Ruby and Rust
        entries:
          - file: bindings/cpp/README
          - file: bindings/ruby/README
          - file: bindings/rust/README
      - file: docs/access-control
      - file: docs/dashboard
      - file: docs/operations/backup
      - file: docs/operations/README
        entries:
          - file: docs/operations/installation
          - file: docs/operations/compose
          - file: docs/kubernetes
          - file: docs/operations/monitoring
          - file: docs/operations/members
          - file: docs/operations/upgrade
          - file: docs/operations/disks
          - file: docs/operations/disaster-recovery
      - file: docs/troubleshooting
      - file: docs/migrating-from-etcd
        entries:
          - file: docs/patroni
          - file: docs/kubernetes-store
      - file: CONTRIBUTING
      - file: SECURITY
        title: Report a vulnerability

  - caption: Reference
    entries:
      - file: docs/reference/dkvctl
      - file: docs/reference/dkv
      - file: docs/reference/client
        entries:
          - file: docs/reference/async-client
          - file: docs/reference/errors
          - file: docs/reference/testing
      - file: docs/operations/reference
      - file: docs/protocol
        title: The client protocol
      - file: docs/stability
      - file: CHANGELOG

  - caption: Explanation
    entries:
      - file: ARCHITECTURE
      - file: docs/python
      - file: docs/security
      - file: docs/correctness
      - file: docs/benchmarks
      - file: docs/decisions/README
        entries:
          - glob: docs/decisions/[a-z]*
