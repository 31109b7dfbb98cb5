"""etcd's snapshot file: `dkv restore` reads it, and `etcdctl snapshot save` downloads it.

The file is a bbolt database followed by its SHA-256 hash.

    bolt            reads and writes bbolt's pages
    layout          the buckets that etcd uses, and the two that dkv adds
    reader          presents a snapshot as a dkv backup, using `history` for the keys
    writer          converts a dkv backup to a snapshot
    access_rules    converts users and roles, in both directions
    detection       opens a backup in either format

With dkv's own format, etcd's tools could not check the file, and there would be no way back to
etcd. bbolt itself is not used, because it is a Go library, and trusts the files that it opens.
"""
