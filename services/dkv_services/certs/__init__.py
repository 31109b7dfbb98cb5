"""Create and renew certificates and keys. Nothing in this package contacts a cluster.

Modules:
    authority: The certificate authority (CA).
    directory: The CA's directory of certificates and keys.
    x509_files: X.509 certificates for the etcd-compatible API.
    provisioning: Issues and renews dkv's own certificates and the X.509 ones together.
    rotation: Replaces the CA and all keys.
    rotation_file: The progress of a rotation.
    revocation_file: The CA's record of revocations.
    kubernetes: Renders certificates and keys as Kubernetes Secrets.
    writing: Generates keys and writes files atomically.
"""
