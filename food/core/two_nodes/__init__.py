"""The rules by which one of two members continues alone, and the proof that its peer has terminated.

Writes depend on these, which import none of the others:

pair.py, proof.py    the proof that the peer has terminated
witness.py           the permission of a witness
survivor.py          the decision to continue alone, from those two

The others decide when to look for evidence (peer_checks.py), which node fences first (fence_gate.py), and which leases
end with a fenced node (fenced_leases.py).
"""
