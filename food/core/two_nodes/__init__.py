"""The rules by which one of two members continues alone, and the proof that its peer has terminated.

A majority of two is both, so plain Raft stops when either fails. Here, one member may replace the membership with one
of only itself. These rules ensure that the other member, its *peer*, does not do the same.

- **Fencing**: the cluster manager, Pacemaker, powers off a node that it has lost contact with. A *fence agent* does
  that and reports the result, which can be wrong. After a cut link, each node tries to fence the other.
- **Peer check**: one reading of what the cluster manager reports about another node. The *guardian*, which is the
  daemon's parent process, runs it. A *poll*, in contrast, is a status request to the peer's daemon itself.
- **Witness**: an optional service on a third host, with one compare-and-set register for each cluster.
- **Claim**: a member writes to that register that it alone may continue from a given membership. The first claim wins,
  and is never released.
- **Confirm**: a member saves to its own disk that its peer cannot have undone a membership. It may claim only then.
- **Renounce**: a member that stops cleanly promises never to continue alone from a membership. Its peer then needs no
  claim.

Writes depend on these modules:

pair.py, proof.py    the proof that the peer has terminated; start here
witness.py           the permission of a witness
survivor.py          the decision to continue alone, from those two

The others decide when to look for evidence, which node fences first, and what follows a fencing:

peer_checks.py       when to run a peer check, and whether a proof can be expected
fence_gate.py        the *fence gate*, which delays a fencing by a node that lacks the witness's permission
gate_wait.py         how long that delay lasts
record_history.py    the changes of the witness's register, which show the gate whether the peer serves
fencing_hold.py      keeps a peer from rejoining while it is being fenced
pending_fencings.py  limits how long one unfinished fencing can do that
fenced_leases.py     which leases end with a fenced node
"""
