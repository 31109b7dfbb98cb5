"""Makes and renews keys and certificates: `dkvctl certs`. `dkv.security` reads and checks them.

command     the options, and what is printed
folder      which files a cluster needs; completes and renews them
kubernetes  which files go into which Secret
authority   the authority's key, which signs certificates
writing     new keys, and the files of keys and certificates
"""
