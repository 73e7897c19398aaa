/* The rules for two members (protocol.md, "Two members"), for the model checker Spin.
 *
 * Each step is atomic and optional, so a node that takes no step is down, suspended or cut off. A lost disk is a store
 * that never takes another step, and the third store may rejoin in its place. Restarts and polls are not bounded.
 *
 * A message or a proof only ever permits a step. It is therefore kept from the moment at which it is sent, and may be
 * used at any later time or never. That covers loss, delay and reordering. A backup node may receive any prefix of its
 * primary's log. Elections are atomic: Raft itself is taken as given. T5 and T8 to T13 are left out, because they only
 * forbid steps after a false report or a restored disk. Restored disks and `foodctl member survive` are not modeled.
 *
 * If a membership names a witness, fencing may report anything about it (T20). A call to the witness is atomic too: a
 * late compare-and-set succeeds only if the record has not changed, and is then as good as a prompt one. An emptied
 * witness takes no more steps (T17). T16's commit index only refuses claims, and is left out.
 *
 * checker.py sets these macros:
 *   STORES    2, or 3 with a store that may join and be removed
 *   ENTRIES   how many entries all primaries together may append, at most 7
 *   WRITES    how many of them may be a client's writes
 *   LIES      how often fencing may report a running process as terminated if there is no witness
 *   WITNESSES 0; 1 for a pair that keeps its witness; or 2 for one that may add, replace and remove witnesses
 *   CHECKS    the properties to check
 *   HARM      1 to protect only acknowledged writes, whose loss a client can see; 0 to protect every committed entry
 *   NO_T1...  1 to remove that rule
 */

#define LOST   1  /* no acknowledged write is lost */
#define STALE  2  /* no read is stale */
#define SPLIT  4  /* two nodes never both acknowledge writes alone */

/* All logs form one tree of entries, which are numbered as they are appended. A log is the number of its last entry. */
typedef Entry {
    unsigned prefix : 8;   /* the set of entries up to this one */
    unsigned epoch : 8;    /* 4 * number + candidate */
    unsigned list : 3;     /* the entry with the membership that applies here (M2) */
    unsigned former : 3;   /* the entry with the membership before that */
    unsigned number : 4;   /* this and the next three fields describe the membership that applies here */
    unsigned voters : 3;
    unsigned witness : 2;  /* 0 for none */
    unsigned away : 1;     /* it drops a member without that member's consent */
    unsigned is_write : 1
};

typedef Node {
    unsigned promise : 8;
    unsigned last : 3;
    unsigned commit : 3;      /* rounded down to a membership, except on a primary */
    unsigned renounced : 1;   /* T18: of the committed membership */
    unsigned granted : 8;     /* T14: the memberships that this store has claimed, or that its peer has renounced */
    unsigned claimable : 8;   /* T21: the memberships that this store has joined, and that its peer has confirmed */
    /* A restart clears the rest. */
    unsigned leads : 1;
    unsigned exempt : 1;      /* T6: a change of the committed membership does not need the peer */
    unsigned confirmed : 8;   /* T1: the memberships of two that the peer's running process has confirmed */
    unsigned orphaned : 8;    /* T2: those that were confirmed by a process that has terminated */
    byte matched[STORES]
};

typedef Record {
    unsigned number : 4;
    unsigned claimants : 3  /* a set of at most one store */
};

Record record[3];  /* by witness */
Entry entry[ENTRIES + 1];
Node node[STORES];
byte appended, writes, lies;
byte safe;  /* the newest entry that must never be lost */
byte i, best, promised;  /* scratch, zero between steps */

#define BIT(x)         (1 << (x))
#define COUNT(set)     (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1))
#define HAS(log, e)    (entry[log].prefix >> (e) & 1)
#define BETTER(a, b)   (entry[a].epoch > entry[b].epoch || entry[a].epoch == entry[b].epoch && a > b)  /* P2 */
#define n              (_pid - 1)
#define me             node[n]
#define TIP(x)         entry[node[x].last]
#define COMMITTED(x)   entry[node[x].commit].list
#define PENDING(x)     (TIP(x).list > node[x].commit)
#define SERVES(x)      (node[x].leads && entry[node[x].commit].epoch == node[x].promise)  /* P5 */
#define IS_PAIR(e, x)  (COUNT(entry[e].voters) == 2 && entry[e].voters & BIT(x))
#define HAS_ROOM       (appended < ENTRIES)

/* T6: whether these stores may elect x, or commit its entries, if it has this log. */
#define NEEDS_BOTH(x, log) (!NO_T6 && entry[log].list > node[x].commit && !entry[log].away \
    && COUNT(entry[entry[log].former].voters) == 2 && !(node[x].exempt && entry[log].former == COMMITTED(x)))
#define IS_QUORUM(x, log, set) (2 * COUNT((set) & entry[log].voters) > COUNT(entry[log].voters) \
    && (!NEEDS_BOTH(x, log) || (entry[entry[log].former].voters & ~(set)) == 0))
#define SERVES_ALONE(x) (SERVES(x) && IS_QUORUM(x, node[x].last, BIT(x)))

/* T1, T2: this node is paired, and has proof that the peer's process has terminated. As soon as the addition of a
 * witness is committed anywhere, fencing may lie even to a node that does not know of it yet. */
#define PROTECTED    (!HARM && entry[safe].witness)
#define TRUE_PROOF   (me.orphaned & BIT(COMMITTED(n)))
#define HAS_PROOF    (TRUE_PROOF || me.confirmed & BIT(COMMITTED(n)) && (NO_T2 || lies < LIES || PROTECTED))

/* T14, T18: this node may commit without its peer after the membership BASE. */
#define BASE         (NO_T15_COMMITTED -> TIP(n).list : COMMITTED(n))
#define WITNESS      entry[BASE].witness
#define WITNESSED    (WITNESS && IS_PAIR(BASE, n))
#define PERMITTED    (me.granted & BIT(BASE) && (!me.renounced || NO_T18))
#define MAY_DROP(unchecked) (WITNESSED -> (PERMITTED || unchecked) : HAS_PROOF)
#define IS_SETTLED   (!PENDING(n) || NO_T15_COMMITTED || NO_T19 && IS_PAIR(me.last, n))  /* T19 */
#define MAY_GO_ALONE (MAY_DROP(NO_T14) && IS_SETTLED && HAS_ROOM)

#define STORES_WITH(test) (test(0) | test(1) << 1 | (STORES > 2 && test(STORES - 1)) << 2)
#define HOLDS_NEXT(x)     (x == n || me.matched[x] >= i)
#define FOLLOWS(x)        (node[x].promise == me.promise)

mtype = { elect, write, replicate, replicate_part, commit_next, read, split, add, remove,
          restart, poll, continue_alone, elect_alone, exempt_peer, undo,
          confirm, claim, record_number, lose_record, renounce, renew };

inline report(step, other) {
    printf("STEP %e %d %d %d %d %d\n", step, n, other, me.leads, me.promise / 4, TIP(n).voters)
}

inline append() {
    appended++;
    entry[appended].prefix = TIP(n).prefix | BIT(appended);
    entry[appended].epoch = me.promise;
    entry[appended].list = TIP(n).list;
    entry[appended].former = TIP(n).former;
    entry[appended].number = TIP(n).number;
    entry[appended].voters = TIP(n).voters;
    entry[appended].witness = TIP(n).witness;
    entry[appended].away = TIP(n).away;
    me.last = appended
}

inline append_membership(new_voters, is_away) {
    i = new_voters;
    append();
    TIP(n).former = TIP(n).list;
    TIP(n).list = appended;
    TIP(n).number++;
    TIP(n).voters = i;
    TIP(n).away = is_away
}

inline set_commit(x, e) {
    node[x].exempt = node[x].exempt && entry[e].list == COMMITTED(x);
    node[x].renounced = node[x].renounced && entry[e].list == COMMITTED(x);
    node[x].commit = e;
    node[x].confirmed = node[x].confirmed & -BIT(COMMITTED(x));  /* older pairings are of no use */
    node[x].orphaned = node[x].orphaned & -BIT(COMMITTED(x));
    node[x].granted = node[x].granted & -BIT(COMMITTED(x));
    node[x].claimable = node[x].claimable & -BIT(COMMITTED(x))
}

inline step_down(x) {
    node[x].leads = 0;
    node[x].commit = COMMITTED(x);
    node[x].matched[0] = 0; node[x].matched[1] = 0; node[x].matched[STORES - 1] = 0
}

inline use_proof() {
    lies = lies + (!TRUE_PROOF && !NO_T2 && !WITNESS && !PROTECTED)
}

/* --- Raft --- */

inline promise_epoch(set) {  /* E1, E2, E5 */
    promised = 0;
    for (i : 0 .. STORES - 1) {
        promised = ((set) & BIT(i) && node[i].promise > promised -> node[i].promise : promised)
    }
    for (i : 0 .. STORES - 1) {
        if
        :: (set) & BIT(i) -> step_down(i); node[i].promise = (promised / 4 + 1) * 4 + n
        :: else
        fi
    }
}

inline Elect(set) {  /* P3, P4: the candidate keeps the best log even if it then lacks a quorum */
    HAS_ROOM && TIP(n).voters & BIT(n) && (set) < BIT(STORES) ->
    best = me.last;
    for (i : 0 .. STORES - 1) {
        best = ((set) & BIT(i) && BETTER(node[i].last, best) -> node[i].last : best)
    }
    if
    :: HAS(best, me.commit) && entry[best].voters & BIT(n) && IS_QUORUM(n, best, set) ->
        promise_epoch(set); me.last = best; me.leads = 1; append()
    :: else ->
        if
        :: HAS(best, me.commit) && best != me.last -> promise_epoch(set); me.last = best
        :: else
        fi
    fi;
    report(elect, set)
}

inline Write() {
    SERVES(n) && HAS_ROOM && writes < WRITES ->
    writes++; append(); TIP(n).is_write = 1;
    report(write, 0)
}

#define MAY_SEND(q, e) (me.leads && q < STORES && (FOLLOWS(q) || node[q].promise / 4 < me.promise / 4) \
    && HAS(e, node[q].commit))

inline receive(q, e) {  /* L1 to L3: q receives the log up to e and the commit index, and acknowledges them */
    step_down(q);
    node[q].promise = me.promise;
    node[q].last = e;
    me.matched[q] = (e > me.commit -> e : 0);
    i = entry[(e < me.commit -> e : me.commit)].list;
    i = (i > node[q].commit -> i : node[q].commit);
    set_commit(q, i)
}

inline Replicate(q) {  /* the third store follows only as a member, which saves states */
    MAY_SEND(q, me.last) && (q < 2 || TIP(n).voters & BIT(q)) ->
    receive(q, me.last);
    report(replicate, q)
}

inline ReplicatePart(q, e) {  /* a FetchReply or a snapshot that ends before the primary's log does */
    e < me.last && q < 2 && HAS(me.last, e) && !HAS(node[q].last, e) && MAY_SEND(q, e) ->
    receive(q, e);
    report(replicate_part, q)
}

inline Commit() {  /* L4: one entry at a time, because later acknowledgments may be delayed */
    me.leads && me.commit != me.last ->
    i = me.commit + 1;
    do
    :: HAS(me.last, i) && entry[i].epoch == me.promise -> break
    :: else -> i++
    od;
    if
    :: IS_QUORUM(n, me.last, STORES_WITH(HOLDS_NEXT)) ->
        set_commit(n, i);
        report(commit_next, STORES_WITH(HOLDS_NEXT));
        for (best : 0 .. STORES - 1) { me.matched[best] = (me.matched[best] > i -> me.matched[best] : 0) }
        assert(!(CHECKS & LOST) || HAS(i, safe) || HAS(safe, i));
        safe = (i > safe && (entry[i].is_write || !HARM) -> i : safe)
    :: else
    fi
}

inline Read() {  /* C3; only a stale read is a step */
    CHECKS & STALE && SERVES(n) && !HAS(me.commit, safe) && IS_QUORUM(n, me.last, STORES_WITH(FOLLOWS)) ->
    report(read, STORES_WITH(FOLLOWS));
    assert(HAS(me.commit, safe))
}

inline Split(q) {  /* either could acknowledge a write now */
    CHECKS & SPLIT && q < STORES && SERVES_ALONE(n) && SERVES_ALONE(q) ->
    report(split, q);
    assert(false)
}

inline Change(q) {  /* M3, M4; and T7, for which q must have acknowledged the membership that excludes it */
    SERVES(n) && HAS_ROOM && !PENDING(n) && q < STORES &&
    (q == 2 || !TIP(n).away || NO_T7_ACK || HAS(node[q].last, TIP(n).list)) ->
    append_membership(TIP(n).voters ^ BIT(q), 0);
    report((TIP(n).voters & BIT(q) -> add : remove), q)
}

/* --- Two members --- */

inline end_process() {  /* E4, T1 */
    step_down(n);
    me.exempt = 0; me.confirmed = 0; me.orphaned = 0;
    me.renounced = me.renounced && !NO_T18_SAVED;
    for (i : 0 .. STORES - 1) {
        for (best : 0 .. appended) {
            if
            :: node[i].confirmed & BIT(best) && entry[best].voters & BIT(n) ->
                node[i].confirmed = node[i].confirmed & ~BIT(best);
                node[i].orphaned = node[i].orphaned | BIT(best)
            :: else
            fi
        }
    }
}

inline Restart() {
    end_process();
    report(restart, 0)
}

#define OFFERED(q) (NO_T1 -> COMMITTED(n) : COMMITTED(q))
inline Poll(q) {  /* T1: q replies that it has committed a membership of these two, and holds no later one */
    q < STORES && entry[OFFERED(q)].voters == (BIT(n) | BIT(q)) && (NO_T1 || !PENDING(q)) &&
    !entry[OFFERED(q)].witness && OFFERED(q) >= COMMITTED(n) && !(me.confirmed & BIT(OFFERED(q))) ->
    me.confirmed = me.confirmed | BIT(OFFERED(q));
    for (i : 0 .. appended) {  /* T3: q is no longer paired with this node's former process */
        node[q].orphaned = node[q].orphaned & ~((!NO_T3 && entry[i].voters & BIT(n)) << i)
    }
    report(poll, q)
}

inline ContinueAlone() {  /* T4 */
    MAY_GO_ALONE && me.leads ->
    use_proof(); append_membership(BIT(n), 1);
    report(continue_alone, TRUE_PROOF != 0)
}

inline ElectAlone() {  /* T4: a backup node opens a new epoch with that entry */
    MAY_GO_ALONE ->
    use_proof(); promise_epoch(BIT(n)); me.leads = 1; append_membership(BIT(n), 1);
    report(elect_alone, TRUE_PROOF != 0)
}

inline Exempt() {  /* T6 */
    MAY_DROP(NO_T14_EXEMPTION) && PENDING(n) && !me.exempt && !TIP(n).away ->
    use_proof(); me.exempt = 1;
    report(exempt_peer, TRUE_PROOF != 0)
}

inline Undo() {  /* T7: only while the rejoin is uncommitted */
    me.leads && HAS_ROOM && (PENDING(n) || NO_T7) && entry[TIP(n).list].epoch == me.promise &&
    IS_PAIR(me.last, n) && entry[TIP(n).former].away ->
    append_membership(BIT(n), 1);
    report(undo, 0)
}

/* --- The witness --- */

#define HAS_JOINED(e) (!(entry[entry[e].former].voters & BIT(n)))

inline Confirm(q) {  /* T21: q replies that it has committed a membership that this node joined with, and no later one */
    q < STORES && entry[COMMITTED(q)].voters == (BIT(n) | BIT(q)) && !PENDING(q) && entry[COMMITTED(q)].witness &&
    HAS_JOINED(COMMITTED(q)) && COMMITTED(q) >= COMMITTED(n) && !(me.claimable & BIT(COMMITTED(q))) && !NO_T21 ->
    me.claimable = me.claimable | BIT(COMMITTED(q));
    report(confirm, q)
}

inline Claim(w) {  /* T15, T21; a member may claim at any time */
    WITNESSED && (me.claimable & BIT(BASE) || !HAS_JOINED(BASE) || NO_T21) &&
    (w == WITNESS || NO_T17_ID) && w <= WITNESSES && !(me.granted & BIT(BASE)) && !me.renounced &&
    (record[w].number < entry[BASE].number || NO_T15_NEWER && record[w].number > entry[BASE].number ||
     record[w].number == entry[BASE].number && (!record[w].claimants || NO_T15)) ->
    record[w].number = entry[BASE].number; record[w].claimants = BIT(n);
    me.granted = me.granted | BIT(BASE);
    report(claim, w)
}

inline RecordNumber() {  /* T16; only a write over a claim can permit anything */
    SERVES(n) && record[WITNESS].claimants && record[WITNESS].number < entry[BASE].number + NO_T16 ->
    record[WITNESS].number = entry[BASE].number; record[WITNESS].claimants = 0;
    report(record_number, 0)
}

inline LoseRecord() {  /* without T17, a missing record counts as an unclaimed one */
    NO_T17 && WITNESS ->
    record[WITNESS].number = 0; record[WITNESS].claimants = 0;
    report(lose_record, 0)
}

inline Renounce(q) {  /* T18 */
    WITNESSED && q < STORES && entry[BASE].voters & BIT(q) && (!PENDING(n) || NO_T18_PENDING) ->
    me.renounced = 1;
    node[q].granted = (node[q].granted | BIT(BASE)) & -BIT(COMMITTED(q));
    end_process();
    report(renounce, q)
}

inline Renew(w) {  /* T19: the same members under a new number. A sole member does this only to change its witness. */
    SERVES(n) && HAS_ROOM && !PENDING(n) && (WITNESSES == 2 || w == 1) &&
    (IS_PAIR(me.last, n) || TIP(n).voters == BIT(n) && w != TIP(n).witness) ->
    append_membership(TIP(n).voters, 0);
    TIP(n).witness = w;
    report(renew, w)
}

#define STEP(action) d_step { action; i = 0; best = 0; promised = 0 }
#define NEXT  ((n + 1) % 3)
#define THIRD ((n + 2) % 3)
#define PART(e) STEP(ReplicatePart(NEXT, e)) :: STEP(ReplicatePart(THIRD, e))

proctype store() {
    do
    :: STEP(Restart())
    :: STEP(Poll(NEXT))
    :: STEP(Poll(THIRD))
    :: STEP(ContinueAlone())
    :: STEP(ElectAlone())
    :: STEP(Exempt())
    :: STEP(Undo())
    :: STEP(Elect(BIT(n)))
    :: STEP(Elect((BIT(n) | BIT(NEXT))))
    :: STEP(Elect((BIT(n) | BIT(THIRD))))
    :: STEP(Elect(7))
    :: STEP(Write())
    :: STEP(Replicate(NEXT))
    :: STEP(Replicate(THIRD))
    :: PART(1) :: PART(2)
#if ENTRIES > 3  /* unused steps would only slow down the compiler */
    :: PART(3) :: PART(4) :: PART(5) :: PART(6)
#endif
    :: STEP(Commit())
    :: STEP(Change(NEXT))
    :: STEP(Change(THIRD))
    :: STEP(Read())
    :: STEP(Split(NEXT))
    :: STEP(Split(THIRD))
#if WITNESSES
    :: STEP(Confirm(NEXT))
    :: STEP(Confirm(THIRD))
    :: STEP(Claim(1))
    :: STEP(Claim(2))
    :: STEP(RecordNumber())
    :: STEP(LoseRecord())
    :: STEP(Renounce(NEXT))
    :: STEP(Renounce(THIRD))
    :: STEP(Renew(0))
    :: STEP(Renew(1))
    :: STEP(Renew(2))
#endif
    od
}

init {  /* Store 0 leads a committed membership of two. */
    atomic {
        entry[0].prefix = 1; entry[0].epoch = 4; entry[0].voters = 3;
        entry[0].number = 1;
        if
        :: WITNESSES == 0 || WITNESSES == 2 && !HARM  /* otherwise the pair begins with a witness */
        :: WITNESSES -> entry[0].witness = 1
        fi;
        node[0].leads = 1;
        node[0].promise = 4; node[1].promise = 4; node[STORES - 1].promise = 4;
        run store(); run store();
#if STORES > 2
        run store()
#endif
    }
}
