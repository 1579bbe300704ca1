"""Implements `--verify`, which protects a job from machines that return wrong results.

The problem. A job's tasks run on other people's machines, and any of these may be faulty or
dishonest. Running every task twice would double the cost. It would not even settle a difference,
because an honest task may read the clock or round differently on another processor. A cheater may
also own several machines that confirm each other.

The approach. All of this code runs on the job's leader, which is the peer that runs the script. The
leader treats each run of a task as a *vote* for the hash of its result, and collects the votes on
one task in a *ballot*. Votes are counted by owner, not by machine.

1. At first, every result of a peer is checked. The leader picks a machine of another owner to run
   the task again, until a quorum of owners agrees.
2. After enough valid results in a row, the peer is *trusted*, and only a random sample of its
   results is checked. The leader draws the sample after the results have arrived, so the peer can't
   know when it is safe to lie.
3. Most results are not in the sample, so a peer may lie several times before it is caught. Each
   result therefore waits briefly in *escrow*. It is released once the peer's earlier samples have
   passed their checks. Samples that the peer returned shortly after the result must pass too. If
   the peer is caught, its waiting results are discarded and computed again.
4. If two votes differ, the task is *probed*: it runs again while the worker watches for honest
   causes, such as reading the clock. A peer is quarantined (barred from the job) only if a quorum
   contradicts it and no honest cause is found.

The invariant. The scheduler receives a result only together with a *decision*, which names the
peers that vouch for the result. Those peers are written to the job's log before the result is. If
all of them are later caught lying, the script may have used a wrong value. This leader or any
successor then fails the job.

An example with `--verify quorum:2`. Peer A returns 145 for `square(12)`. A is not yet trusted, so
the leader asks peer B, which returns 144. The leader and B then probe the task. Both get 144, and
neither sees anything that could vary. The script receives 144, A is quarantined, and A's results in
escrow are computed again.

Other packages import only `gate.py`. It builds the job's gate, the object through which all results
pass on their way to the scheduler. The other files are:

- `verifier.py` turns the workers' reports into votes, and passes decided results to the scheduler.
- `validator.py` decides which results are checked and by which peer. Read it first.
- `decision.py` decides a task whose results differ.
- `differences.py` looks for an honest explanation in the bytes of two results.
- `escrow.py` holds a peer's results back until they can be released (step 3 above).
- `trust.py` tracks how far each peer is trusted.
- `owners.py` decides which machines count as one owner.
- `assignment.py` hands out checks and new tasks.
- `findings.py` writes the findings to the job's log and reports them to the user.
- `runs.py` converts between results and votes.

docs/use/verification.md describes the feature for users.
"""
