"""Reads and checks certificates and keys. `dkv_cli.certs` makes them.

certificate.py   a certificate: its format and its checks
trust_file.py    the trust file: the authority's public key, and the servers' certificates
secrets.py       files with secret keys, perhaps locked with a passphrase
identity.py      load certificate, key and trust file of a node or a client
armor.py         bytes as lines of text
files.py         read these files safely
dates.py         dates for messages; errors.py: the exceptions
"""
