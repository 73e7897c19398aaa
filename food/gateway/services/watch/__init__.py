"""etcd's Watch service.

service.py      handles a client's watch requests
feed.py         delivers changes to the watches
history.py      fetches changes from the daemons
permissions.py  cancels watches whose users may not read their keys
stream.py       queues responses until the client reads them
events.py       converts changes to etcd's events
span_index.py   finds watches by key
"""
