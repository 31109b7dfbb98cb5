"""Makes and renews keys and certificates: `dkvctl certs`. `dkv.security` reads and checks them.

command         the options, and what is printed
revoke_command  `certs revoke` and `certs prune`, the only ones that talk to the cluster
revocations     sending revocations, and comparing the cluster's with the folder's
folder          which files a cluster needs; completes and renews them
x509_files      the X.509 files of the etcd port
revoked_file    the folder's list of what is revoked
kubernetes      which files go into which Secret
authority       the authority's key, which signs certificates
writing         new keys, and the files of keys and certificates
"""
