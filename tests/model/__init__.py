"""A model of the rules for two members, its exhaustive check with Spin, and replays of its counterexamples.

Spin checks two_members.pml exhaustively: no committed entry is lost, no read is stale, and two nodes never both write
alone. With a witness, the model also allows false fencing reports. It permits any number of restarts, but limits the
number of log entries, as the table shows. A third store is one that may join and be removed, as after the loss of a
disk. A changing witness may be added, replaced and removed.

    stores  witness   log entries  clients' writes among them  states explored
    2       none      6            1                           1,844,371
    3       none      4            1                           1,902,295
    2       fixed     5            1                           4,215,609
    3       fixed     4            0                           8,999,968
    2       changing  4            1                           3,331,755
    3       changing  3            0                           1,022,404

bootstrap.pml models the bootstrap of a pair that replaces a cluster (M12): no empty store is served, the pair has its
witness's record, and a cluster that runs keeps its own.

The plain run checks a smaller scope of the first model. With `--long`, other tests remove one rule, and expect a
counterexample.
"""
