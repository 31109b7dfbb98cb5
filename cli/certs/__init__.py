"""Makes and renews keys and certificates: `dkvctl certs`. `dkv.security` reads and checks them.

command     the options, and what is printed
folder      which files a cluster needs; completes and renews them
authority   the authority's key, which signs certificates
writing     new keys, and the files of keys and certificates
"""
