"""Read (reader.py) and write (writer.py) the snapshot files of etcd 3.4 to 3.6.

An etcd snapshot is a bbolt database file, followed by its SHA-256 hash. A copy of etcd's member/snap/db has the same
layout without the hash, and may lack the latest writes. pages.py describes bbolt's pages. bbolt stores numbers in its
machine's byte order, and food reads and writes only little-endian files. The buckets are:

    key        every change since the last compaction, ordered by revision; a key's last change is its current state
    lease      the ID and TTL of each lease
    meta       the revisions of the last finished and the last scheduled compaction
    auth       whether authentication is enabled
    authUsers  users, with bcrypt password hashes
    authRoles  roles
    food       only in files that food wrote: the date (`made`), the cluster's ID (`cluster`), and food's complete table
               of users (`users`)

etcd preserves the `food` bucket but does not update it. When food reads such a snapshot again, it therefore uses the
table in that bucket only if etcd's own users and roles still correspond to it.
"""
