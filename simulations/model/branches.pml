/*
 * A model of how a job's replicas open, confirm and choose branches. `python -m simulations model`
 * checks it with Spin. Its properties are those that users see:
 *
 * 1. Output that a majority has confirmed never changes, as long as no branch is confirmed by
 *    waiting. Once both sides of a split have shown output, one of them has to lose it.
 * 2. A failure without the majority ends no history that has anything of its own, and replaces no
 *    other outcome.
 * 3. Once the network is whole, the job ends, and all machines that keep it have the same outcome.
 *
 * Property 1 is checked with -DOUTPUT, where no branch waits and no job ends. The others are
 * checked without it. Any branch may then be confirmed at any time, which covers both ways of
 * confirming, and only the root writes a line.
 *
 * Raft is taken as given, and is checked in simulation (raft_check.py). What remains of it here is
 * that a branch can have a leader while most of its voters have a replica of it, and that an entry
 * is committed when most of them have stored it. Each branch can write one line of output. A new
 * voter is an entry too, and all replicas store the log up to that entry at once.
 *
 * The network has no state of its own. Until `whole` is set, any machine may lack a leader at any
 * moment, and any step may be delayed for ever. That covers every split, one-way cut, pause and
 * restart, because no rule here relies on what a restart forgets. After that, every machine hears
 * every other, and some step is taken as long as one is possible. A leader then hears of a rival's
 * outcome before it enlists anyone, or it could enlist for ever the machines that leave it.
 *
 * These parts of the product are left out: removing voters, outdated lists of voters, the
 * shortening of long ancestries, the excuses of absence.py, and the witnesses of leader_check.py,
 * which only refuse some steps. `grid cancel` ranks like a success.
 */

#ifndef N
#define N 3 /* the number of machines, at most five */
#endif
#ifndef BRANCHES
#define BRANCHES 3 /* the number of branches besides the root, which is branch 0 */
#endif
/* -DWITHOUT_LONE_FAILURES, -DWITHOUT_PLEDGES and -DWITHOUT_FORMER_REPLICAS each take a rule out. */

#define BIT(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define COUNT(s) (HAS(s, 0) + HAS(s, 1) + HAS(s, 2) + HAS(s, 3) + HAS(s, 4))
#define MOST(set, group) (2 * COUNT((set) & (group)) > COUNT(group))
#define FIRST(s) (HAS(s, 1) -> 1 : (HAS(s, 2) -> 2 : 3))

/* All sets of machines are in one array, so that `sort_machines` can reach them. */
#define SETS 27
byte sets[SETS];
#define holders(b) sets[b]      /* They have a replica of the branch. */
#define keepers(b) sets[4 + b]  /* They have archived its outcome. */
#define voters(b) sets[8 + b]
#define left(b) sets[12 + b]    /* They were the voters of its parent when it was opened. */
#define pledged(b) sets[16 + b] /* They have stored a list of its voters that would confirm it. */
#define formers(b) sets[22 + b] /* They remember a deleted replica of it (former.py). */
#define outdated sets[26]       /* The branch that they remember has gained a voter since. */
#define stored sets[20]         /* They have their branch's line. */
#define sure sets[21]           /* They take their branch for confirmed (`standing_branch`). */

/* Sets of branches, for each branch. */
byte path[4];    /* The branch and its ancestors. */
byte lines[4];   /* The ancestors whose line it has copied. */
byte flagged[4]; /* The ancestors that were taken for confirmed (`Branch.shown`). */
byte awaited[4]; /* Most of `left` of each must join to confirm it, or to give it the majority. */
byte ahead[4];   /* The ancestors that have announced the job since it left them. */

byte size[4];    /* The number of its parent's voters, and so of such entries that it has copied. */

/* Sets of branches. */
byte took;       /* They have copied their parent's line, which lowers their name. */
byte confirmed = 1;
byte shown;      /* Users have seen their line. */
byte ended;
byte alone;      /* They have failed without the majority. */

byte opened = 1;
bit newer_first; /* Hashes decide between equal logs, so both orders are tried. */
bit whole, out_of_branches;
hidden byte i, j, k, new;

/* ---- the state of a branch ---- */

#define RUNS(b) (!HAS(ended, b) && MOST(holders(b), voters(b)))
#define IS_ANCESTOR(a, b) ((a) != (b) && HAS(path[b], a))
#define UNMET(set, b, g) ((HAS(awaited[b], g) && !MOST(set, left(g))) << (g))
#define ALL_UNMET(set, b) (UNMET(set, b, 1) | UNMET(set, b, 2) | UNMET(set, b, 3))
#define ANNOUNCED(b) (flagged[b] | (confirmed & BIT(b)))
#ifdef WITHOUT_LONE_FAILURES
#define LONE(b) 0
#else
#define LONE(b) HAS(alone, b)
#endif

/* ---- ranking (protocol/branches.py) ---- */

#define ONLY(a, b) (path[a] & ~path[b])
#define NAME(b) (8 * (N - size[b]) + (HAS(took, b) -> 0 : 4) + (newer_first -> 3 - (b) : (b)))
#define PRECEDES(a, flags_a, b, flags_b) \
    ((((flags_a) & ONLY(a, b)) != 0) == (((flags_b) & ONLY(b, a)) != 0) \
        -> NAME(FIRST(ONLY(a, b))) < NAME(FIRST(ONLY(b, a))) \
        : ((flags_a) & ONLY(a, b)) != 0)
#ifdef OUTPUT
/* Announcements may be late or lost, so either of a branch and its ancestor may seem to win. */
#define IS_AHEAD(ancestor, b) 1
#define IS_BEHIND(ancestor, b) 1
#else
#define IS_AHEAD(ancestor, b) HAS(ahead[b], ancestor)
#define IS_BEHIND(ancestor, b) !HAS(ahead[b], ancestor)
#endif
/* The outcome of `a` wins over that of `b`. */
#define ENDS_BETTER(a, b) \
    (LONE(a) != LONE(b) -> LONE(b) : \
        (IS_ANCESTOR(a, b) || (!IS_ANCESTOR(b, a) && PRECEDES(a, ANNOUNCED(a), b, ANNOUNCED(b)))))

/* A machine without a replica that hears all announcements refuses `b` (`check_first_enlist`). */
#define OUTRUNS(a, b) (RUNS(a) && (IS_ANCESTOR(a, b) -> IS_AHEAD(a, b) : \
    (IS_ANCESTOR(b, a) -> IS_BEHIND(b, a) : PRECEDES(a, ANNOUNCED(a), b, ANNOUNCED(b)))))
#ifdef OUTPUT
#define IS_REFUSED(b) 0
#else
#define IS_REFUSED(b) (whole && ((ended & ~alone) != 0 \
    || OUTRUNS(0, b) || OUTRUNS(1, b) || OUTRUNS(2, b) || OUTRUNS(3, b)))
#endif

/* ---- the view of the machine `me`, whose replica belongs to the branch `own` ---- */

#define me (_pid - 1)
#define ME BIT(me)
#define HOLDS(b) HAS(holders(b), me)
#define FOLLOWS(b) (HOLDS(b) && RUNS(b))
#define ORPHANED(b) (HOLDS(b) && !(whole && RUNS(b)))
#define ALL(kind) (kind(0) | kind(1) | kind(2) | kind(3))
#ifdef OUTPUT
#define MY_FLAGS(own) (flagged[own] | (HAS(sure, me) << (own)))
#else
#define MY_FLAGS(own) ANNOUNCED(own)
#endif
#ifdef OUTPUT
#define LACKS_VOTER(b, own) (!HAS(outdated, me) && size[FIRST(ONLY(b, own))] < COUNT(voters(own)))
#else
#define LACKS_VOTER(b, own) 0
#endif
#define LACKS(b, own) \
    (IS_ANCESTOR(own, b) && ((HAS(stored, me) && !HAS(lines[b], own)) || LACKS_VOTER(b, own)))
#define INCLUDES(b, own) (HAS(path[b], own) && !LACKS(b, own))
#define MAY_LACK(b, own) \
    (HAS(path[b], own) || HAS(path[own], b) \
        -> LACKS(b, own) : PRECEDES(own, MY_FLAGS(own), b, ANNOUNCED(b)))
/* A branch that was opened after a pause, and has shown nothing, stands where its parent stood. */
#define MAY_BE_LATE(b, own) \
    (!HAS(confirmed, own) && (ONLY(own, b) | (lines[own] & ~lines[b] & ~BIT(b))) == BIT(own))

/* What a survey of `own` finds if it reaches every machine (survey.py). */
#define COUNTS(b, own) (keepers(b) != 0 && (!LONE(b) || INCLUDES(b, own)))
#define IN_THE_WAY(b, own) (COUNTS(b, own) || (RUNS(b) && INCLUDES(b, own)))
#define MUST_OPEN(own) \
    ((HAS(stored, me) || (holders(own) & stored) == 0) \
        && !IN_THE_WAY(0, own) && !IN_THE_WAY(1, own) && !IN_THE_WAY(2, own) && !IN_THE_WAY(3, own))

/* ---- effects ---- */

/* Machines are interchangeable, so states that differ only in their numbers are made equal. */
inline sort_machines() {
    i = 0;
    do
    :: i >= N - 1 -> break
    :: else ->
        j = 0;
        do
        :: j < SETS - 1 && HAS(sets[j], i) == HAS(sets[j], i + 1) -> j++
        :: else -> break
        od;
        if
        :: HAS(sets[j], i) < HAS(sets[j], i + 1) ->
            for (k : j .. SETS - 1) {
                sets[k] = sets[k] ^ ((3 * HAS(sets[k] ^ (sets[k] >> 1), i)) << i)
            }
            i = (i > 0 -> i - 1 : 1)
        :: else -> i++
        fi
    od
}

/* Forget what can no longer matter, for the same reason. */
inline tidy() {
    for (i : 0 .. 3) {
        if
        :: holders(i) == 0 ->
            voters(i) = (formers(i) != 0 -> voters(i) : 0); pledged(i) = 0; awaited[i] = 0;
            if
            :: (keepers(i) | formers(i)) == 0 ->
                path[i] = 0; lines[i] = 0; flagged[i] = 0; ahead[i] = 0;
                confirmed = confirmed & ~BIT(i); ended = ended & ~BIT(i); alone = alone & ~BIT(i)
            :: else
            fi
        :: else
        fi
    }
    j = awaited[1] | awaited[2] | awaited[3];
    for (i : 1 .. 3) { left(i) = (HAS(j, i) -> left(i) : 0) }
    j = path[1] | path[2] | path[3];
    for (i : 1 .. 3) { size[i] = (HAS(j, i) -> size[i] : 0) }
    sort_machines(); i = 0
}

inline drop() {
    for (i : 0 .. 3) { holders(i) = holders(i) & ~ME; formers(i) = formers(i) & ~ME }
    stored = stored & ~ME; sure = sure & ~ME; outdated = outdated & ~ME
}

/* What a machine remembers only delays its joining until the branch is confirmed. */
inline give_way(own) {
#if defined(OUTPUT) && !defined(WITHOUT_FORMER_REPLICAS)
    holders(own) = holders(own) & ~ME; formers(own) = formers(own) | ME
#else
    drop()
#endif
}

inline open_branch(parent) {
    new = opened; opened++;
    left(new) = voters(parent);
    path[new] = path[parent] | BIT(new);
    lines[new] = lines[parent] | (HAS(stored, me) << parent);
    took = took | (HAS(stored, me) << new);
    flagged[new] = MY_FLAGS(parent);
#ifdef OUTPUT
    size[new] = COUNT(voters(parent));
    awaited[new] = BIT(new) | (HAS(confirmed, parent) && HAS(sure, me) -> 0 : awaited[parent]);
#else
    awaited[new] = BIT(new) | ALL_UNMET(voters(parent), parent);
#endif
    ahead[new] = ahead[parent];
    drop();
    voters(new) = ME; holders(new) = ME
}

/* A new member catches up with the leader before it votes. */
inline join(b) {
    new = (holders(b) & stored) != 0;
    drop();
#ifdef OUTPUT
    if
    :: !HAS(voters(b), me) -> stored = stored | new * holders(b); outdated = outdated | formers(b)
    :: else
    fi;
    sure = sure | (HAS(confirmed, b) << me);
#endif
    holders(b) = holders(b) | ME; voters(b) = voters(b) | ME;
    stored = stored | (new << me)
}

/* Property 1: whatever is shown must continue all that was shown before. */
inline display(b, own_line) {
    assert((shown & ~lines[b] & ~BIT(b)) == 0);
    shown = shown | lines[b] | (own_line << b)
}

/* Property 2: the outcome of `b` ends this machine's replica of `own`. */
inline end_by(b, own) {
    assert(!HAS(alone, b) || INCLUDES(b, own) || MAY_BE_LATE(b, own));
    drop()
}

/* ---- steps ---- */

#define STEP(condition, effect) :: d_step { condition -> effect; tidy() }

/* Replicating the line, opening a branch (recovery.py), and being enlisted (repair.py). */
#define WITHIN(b) \
    STEP(WRITES(b) && FOLLOWS(b) && !HAS(stored, me), stored = stored | ME) \
    STEP(ORPHANED(b) && opened <= BRANCHES && (!whole || MUST_OPEN(b)), open_branch(b)) \
    STEP(!HAS(ALL(holders) | ALL(keepers) | ALL(formers), me) && RUNS(b) && !IS_REFUSED(b), \
        join(b)) \
    STEP(HAS(formers(b), me) && RUNS(b), join(b)) \
    ALSO_WITHIN(b)

/* Being enlisted by `b`, giving way to it, and being overtaken by it (branch_choice.py). */
#define BETWEEN(own, b) \
    STEP((ORPHANED(own) || HAS(formers(own), me)) && RUNS(b) && !MAY_LACK(b, own), join(b)) \
    STEP(HAS(formers(own), me) && RUNS(b) && HAS(confirmed, b), join(b)) \
    STEP(HOLDS(own) && RUNS(b) && !MAY_LACK(b, own) \
        && (IS_ANCESTOR(b, own) -> IS_AHEAD(b, own) : (!IS_ANCESTOR(own, b) || IS_BEHIND(own, b))) \
        && ((RUNS(own) && !IS_ANCESTOR(own, b)) || (ORPHANED(own) && HAS(confirmed, b))), \
        give_way(own)) \
    STEP(ORPHANED(own) && IS_ANCESTOR(own, b) && HAS(confirmed, b) && RUNS(b), give_way(own)) \
    ALSO_BETWEEN(own, b)

#ifdef OUTPUT

#ifdef WITHOUT_PLEDGES
#define PLEDGE 0
#else
#define PLEDGE ME
#endif

/* Confirming a branch by most of the old voters (repair.py), and showing its output. */
#define ALSO_WITHIN(b) \
    STEP(FOLLOWS(b) && !HAS(confirmed, b) && !HAS(pledged(b), me) && ALL_UNMET(voters(b), b) == 0, \
        pledged(b) = pledged(b) | ME; sure = sure | PLEDGE) \
    STEP(FOLLOWS(b) && !HAS(confirmed, b) && ALL_UNMET(pledged(b), b) == 0, \
        confirmed = confirmed | BIT(b); pledged(b) = 0; sure = sure | ME; display(b, 0)) \
    STEP(FOLLOWS(b) && HAS(confirmed, b) && !HAS(sure, me), sure = sure | ME) \
    STEP(FOLLOWS(b) && HAS(confirmed, b) && !HAS(shown, b) \
        && MOST(holders(b) & stored, voters(b)), \
        display(b, 1))
#define ALSO_BETWEEN(own, b)
#define WRITES(b) 1

#else

/* Confirming a branch, ending the job (minority_failures.py), and learning of a missed end. */
#define ALSO_WITHIN(b) \
    STEP(FOLLOWS(b) && !HAS(confirmed, b), confirmed = confirmed | BIT(b)) \
    STEP(FOLLOWS(b) && HAS(confirmed, b), ended = ended | BIT(b); drop(); keepers(b) = ME) \
    STEP(FOLLOWS(b) && HAS(confirmed, b) && !whole && ALL_UNMET(voters(b), b) != 0, \
        alone = alone | BIT(b); ended = ended | BIT(b); drop(); keepers(b) = ME) \
    STEP(HOLDS(b) && keepers(b) != 0, drop(); keepers(b) = keepers(b) | ME) \
    STEP(whole && ORPHANED(b) && opened > BRANCHES && MUST_OPEN(b) && !out_of_branches, \
        out_of_branches = 1)

/* Announcing the job, taking over an outcome, and giving one up (rival_outcomes.py). */
#define ALSO_BETWEEN(own, b) \
    STEP(FOLLOWS(own) && IS_ANCESTOR(own, b) && IS_BEHIND(own, b), ahead[b] = ahead[b] | BIT(own)) \
    STEP(HOLDS(own) && keepers(b) != 0 && !LONE(b), end_by(b, own)) \
    STEP(HOLDS(own) && keepers(b) != 0 \
        && ((ORPHANED(own) && COUNTS(b, own)) || MAY_BE_LATE(b, own)), \
        end_by(b, own); keepers(b) = keepers(b) | ME) \
    STEP(HAS(keepers(own), me) && LONE(own) && RUNS(b) && HAS(confirmed, b) \
        && (!IS_ANCESTOR(b, own) || IS_AHEAD(b, own)), keepers(own) = keepers(own) & ~ME) \
    STEP(HAS(keepers(own), me) && keepers(b) != 0 && ENDS_BETTER(b, own), \
        assert(!HAS(alone, b) || HAS(alone, own)); \
        keepers(own) = keepers(own) & ~ME; keepers(b) = keepers(b) | ME)

#define WRITES(b) (b == 0)

/* Property 3. A run that needs a further branch is beyond the model. */
#define OUTCOMES ((keepers(0) != 0) + (keepers(1) != 0) + (keepers(2) != 0) + (keepers(3) != 0))
ltl ends { [] (whole -> <> ((OUTCOMES == 1 && ALL(holders) == 0) || out_of_branches)) }

#endif

proctype machine() {
end:
    do
#ifndef OUTPUT
    :: d_step { me == 0 && !whole -> whole = 1 }
#endif
    WITHIN(0) WITHIN(1) WITHIN(2) WITHIN(3)
    BETWEEN(0, 1) BETWEEN(0, 2) BETWEEN(0, 3)
    BETWEEN(1, 0) BETWEEN(1, 2) BETWEEN(1, 3)
    BETWEEN(2, 0) BETWEEN(2, 1) BETWEEN(2, 3)
    BETWEEN(3, 0) BETWEEN(3, 1) BETWEEN(3, 2)
    od
}

init {
    atomic {
        if :: newer_first = 0 :: newer_first = 1 fi;
        voters(0) = BIT(N) - 1; holders(0) = voters(0); path[0] = 1;
#ifdef OUTPUT
        sure = voters(0);
#endif
        for (i : 1 .. N) { run machine() }
    }
}
