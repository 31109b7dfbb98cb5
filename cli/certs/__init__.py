"""Makes and renews keys and certificates: `dkvctl certs`. `dkv.security` reads and checks them.

command         the options, and what is printed
revoke_command  `certs revoke`, the only one that talks to the cluster
folder          which files a cluster needs; completes and renews them
x509_files      the X.509 files of the etcd port
revoked_file    the folder's list of what is revoked
kubernetes      which files go into which Secret
authority       the authority's key, which signs certificates
writing         new keys, and the files of keys and certificates
"""
