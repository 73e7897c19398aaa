"""The gateway, which serves etcd's v3 API in front of food's daemons.

The page etcd-api.md lists what is supported. A request passes through listen/, transport/, api.py, services/ and
backend/, in that order. All of them use proto/, memory/ and scheduler.py.

No write depends on the gateway's rules, whose numbers begin with G, because a gateway has no data and no vote.
protocol.md says which module states each of them. They keep two invariants:

- While food runs on a node, its etcd port accepts connections, and every call that it has accepted gets its real
  answer. The exceptions are a gateway that fails, the limit in G2, and calls that would never end (G4). Until a node's
  first gateway listens, the node reports a condition.
- Load makes calls slow or refused, and never ends a process. Once a caller has been told that its call timed out, the
  call does not begin, unless it is too late to withdraw it.
"""
