"""etcd's Watch service.

service.py      a client's requests
feed.py         takes the changes to the watches
history.py      asks the daemons
permissions.py  ends watches whose users may not read their keys
stream.py       what waits for a client to read it
events.py       the changes in etcd's form
span_index.py   finds watches by key
"""
