"""Certificates and keys. Only this package uses PyNaCl.

authority.py     the authority's key, which signs certificates
certificate.py   a certificate: its format and its checks
trust.py         the trust file: the authority's public key, and the servers' certificates
secrets.py       files with secret keys, perhaps locked with a passphrase
identity.py      load certificate, key and trust file of a node or a client
folder.py        create and renew the files of a cluster (`dkvctl certs`)
armor.py         bytes as lines of text
files.py         read and write these files safely
dates.py         dates for messages; errors.py: the exceptions
"""
