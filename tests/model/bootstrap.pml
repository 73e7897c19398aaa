/* The bootstrap of a pair that replaces a cluster and awaits a restore (protocol.md, M12), for the model checker Spin.
 *
 * Each step is atomic and optional, and a node may restart between any two. Elections are atomic, as in
 * two_members.pml, which takes over once the pair serves. A compare-and-set may reach the witness at any later time, or
 * never. The former cluster may stop and run again at any time, as production does during a rehearsal.
 *
 * One assumption is about time: reads that span 4.5 s show a write of a former cluster that runs. Log versions are left
 * out, and the revision only counts as raised or not.
 *
 * checker.py sets these macros:
 *   EPOCHS     how many elections there may be
 *   WRITES     how often the former cluster may write the record
 *   NO_M12_... 1 to remove that part of the rule
 */

#define FORMER  15  /* a cluster ID. 0 is none, and the others are the epochs of bootstraps */
#define FIRST   3   /* the first entries: the membership, the raised revision, and the block of all clients */

typedef Node {
    unsigned entries : 2;   /* how many of the first entries it has saved */
    unsigned cluster : 4;   /* that their membership names */
    unsigned commit : 2;
    /* A restart clears the rest. */
    unsigned requested : 1;
    unsigned abandoned : 4; /* the record's revision at the request */
    unsigned has_read : 1;
    unsigned seen : 4;      /* the record's cluster, as last read */
    unsigned seen_revision : 4;
    unsigned wanted : 4;    /* the ID of a candidate that has all votes */
    unsigned replaces : 1;  /* one of those votes carried the request */
    unsigned barrier : 2    /* of a primary: it serves from this commit index on */
};

typedef Call {
    unsigned cluster : 4;
    unsigned revision : 4
};

Node node[2];
Call call[2];  /* each node's last compare-and-set, while it is in flight */
byte record, revision, epoch, writes;
bit runs;       /* the former cluster runs, and has written its record since it started */
bit had_store;  /* node 0 remembers its lost store. Node 1 is a new machine, and has only the witness's record. */

#define n          (_pid - 1)
#define me         node[n]
#define peer       node[1 - n]
#define REFUSES(x) (!node[x].requested && (node[x].seen || x == 0 && had_store))  /* M10 */

mtype = { request, read, campaign, send, arrive, win, replicate, elect, commit_next, serve, restart, write, stop };

inline report(step, other) {
    printf("STEP %e %d %d %d %d 3\n", step, n, other, me.barrier != 0, epoch)
}

inline step_down(x) {
    node[x].wanted = 0; node[x].replaces = 0; node[x].barrier = 0
}

inline read_record() {  /* another cluster's write cancels the request */
    me.has_read = 1; me.seen = record; me.seen_revision = revision;
    me.requested = me.requested && (!record || record == me.wanted || revision == me.abandoned || NO_M12_CANCEL)
}

inline Read() {
    !me.entries ->
    read_record();
    report(read, record)
}

inline Request() {  /* only after it has watched the record */
    !me.entries && (!runs || NO_M12_IDLE) ->
    read_record(); me.requested = 1; me.abandoned = revision;
    report(request, 0)
}

inline Campaign() {  /* M7: both nodes vote with an empty log */
    epoch < EPOCHS && !me.entries && !peer.entries && me.has_read && !REFUSES(0) && !REFUSES(1) ->
    epoch++; step_down(0); step_down(1);
    me.wanted = (NO_M12_EPOCH -> n + 1 : epoch);
    me.replaces = me.requested || peer.requested && !NO_M12_VOTE;
    me.abandoned = (me.replaces && !me.requested -> me.seen_revision : me.abandoned);
    me.requested = me.replaces;
    report(campaign, me.replaces)
}

inline Send() {
    me.replaces && me.seen != me.wanted && !REFUSES(n) ->
    call[n].cluster = me.wanted; call[n].revision = me.seen_revision;
    report(send, me.seen_revision)
}

inline Arrive() {
    call[n].cluster ->
    report(arrive, call[n].revision == revision);
    if
    :: call[n].revision == revision ->
        assert(!runs);  /* a running cluster keeps its record */
        record = call[n].cluster; revision++
    :: else
    fi;
    call[n].cluster = 0; call[n].revision = 0
}

inline Win() {  /* one save holds all first entries. A first start has only the membership. */
    me.wanted && !REFUSES(n) && (!me.replaces || me.seen == me.wanted || NO_M12_RECORD) ->
    me.entries = (me.replaces -> FIRST : 1); me.cluster = me.wanted;
    step_down(n);
    me.barrier = (NO_M12_SERVE -> 1 : me.entries);
    report(win, me.entries)
}

inline Replicate(count) {  /* one message holds them all, too */
    me.barrier && count > peer.entries && count <= me.entries && (count == me.entries || NO_M12_WHOLE) ->
    step_down(1 - n); peer.entries = count; peer.cluster = me.cluster;
    report(replicate, count)
}

inline Elect(is_alone) {  /* a successor has the peer's vote and the better log (P3), or continues alone (T4) */
    me.entries && epoch < EPOCHS && (!is_alone || peer.commit) ->
    epoch++; step_down(0); step_down(1);
    me.entries = (!is_alone && peer.entries > me.entries -> peer.entries : me.entries);
    me.barrier = me.entries;
    me.commit = (is_alone -> me.entries : me.commit);
    report(elect, is_alone)
}

inline Commit() {
    me.barrier && me.commit < me.entries && me.commit < peer.entries ->
    me.commit++;
    report(commit_next, me.commit)
}

inline Serve() {
    me.barrier && me.commit >= me.barrier ->
    report(serve, me.commit);
    assert(me.commit == FIRST);   /* no client sees an empty store, or an old revision */
    assert(record == me.cluster)  /* this pair can claim at the witness, and the former cluster cannot */
}

inline Restart() {
    step_down(n);
    me.requested = 0; me.abandoned = 0; me.has_read = 0; me.seen = 0; me.seen_revision = 0;
    report(restart, 0)
}

inline FormerWrites() {  /* T16, T17 */
    n == 0 && record == FORMER && writes < WRITES ->
    writes++; revision++; runs = 1;
    report(write, 0)
}

inline FormerStops() {
    n == 0 && runs ->
    runs = 0;
    report(stop, 0)
}

proctype store() {
    do
    :: d_step { Read() }
    :: d_step { Request() }
    :: d_step { Campaign() }
    :: d_step { Send() }
    :: d_step { Arrive() }
    :: d_step { Win() }
    :: d_step { Replicate(1) }
    :: d_step { Replicate(2) }
    :: d_step { Replicate(3) }
    :: d_step { Elect(0) }
    :: d_step { Elect(1) }
    :: d_step { Commit() }
    :: d_step { Serve() }
    :: d_step { Restart() }
    :: d_step { FormerWrites() }
    :: d_step { FormerStops() }
    od
}

init {  /* The nodes have the former cluster's witness file, or a new one. Some record shows that there was data. */
    atomic {
        if
        :: record = FORMER
        :: record = FORMER; had_store = 1
        :: had_store = 1
        fi;
        run store(); run store()
    }
}
