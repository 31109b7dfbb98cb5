"""Load and verify dkv's certificates and keys, which authenticate CurveZMQ connections.

Modules:
    certificate: The certificate format.
    trust_file: The file with the public keys of the CAs and the server.
    secrets: Secret key files, optionally encrypted with a passphrase.
    identity: Loads a certificate together with its key and trust file.
    armor: PEM encoding.
    files: Reads files, checking their size and permissions.
    expiry: When a certificate is due for renewal.
    errors: Exceptions.
"""
