"""The inner loop of a worker process, which runs a bundle (a batch of tasks) in the main thread.

The problem. A job may have millions of trivial tasks, so the overhead per task must stay near 0.1
microseconds. Yet a task must seem to have the process to itself: its prints and files go with its
result, and a setting that it changes must not affect the next task.

The approach. The loop does no hashing, locking, sending or timing per task, unless the task has a
time limit. It does its bookkeeping at two other points:

- Between *groups* of tasks, which are sized to take about `CHECK_INTERVAL_NS`. There it sends
  results, collects the tasks' files and output, and restores the process's settings.
- Right after a task that has asked for it. Hooks on printing, warnings, `grid.map` and the like add
  a label to the list `_cleanup_reasons`, and the loop only tests whether that list is empty.

No hook sees C code or `os.write` write to stdout. The loop therefore reads the size of the stdout
file after each task, unless the tasks provably can't run such code (see `_may_write_unseen`).

For example, a bundle of 1,000 trivial tasks may run in groups of 1, 4, 16, 64, 256 and 659. If task
30 prints, only that task is followed by `_after_task`, which attaches the text to its result. To
follow the code, read `run` and then `_run_all`. The constructor builds the parts and their hooks.

Before each task, the loop writes the task's index to the *progress cell*, a few bytes of memory
that it shares with the peer. After a crash, the cell shows the peer which task was running. The
peer writes to the same memory to *recall* bundles, which takes back the unstarted tasks that wait
behind a slow one. The memory holds six integers:

    cell[0]     the index of the running task, or -1
    cell[1]     the start time of that task or of its group, in nanoseconds
    cell[2]     the number of the bundle
    cell[3]     the index of the last task that ran
    recall[0]   the bundle whose first task must run even though it is recalled
    recall[1]   all bundles up to this number are recalled

The loop must write `cell[0]` before it reads `recall[1]`, because `grid.worker.recall` relies on
that order to know which tasks may still start.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NoReturn

from grid.api.analysis import purity
from grid.api.errors import GridError, tell
from grid.api.folders import folder, opens, outside_writes, tmpdir_results, touches
from grid.api.folders.effects import TaskEffects
from grid.api.pickling import main_module
from grid.api.ref_cache import cache
from grid.api.session import current, initializers, interruptions, task_output
from grid.api.session.seeds import stage_seed, task_seed
from grid.api.session.session import Session
from grid.api.session.setups import SETUPS
from grid.api.settings import process, threads, warning_hooks
from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.ipc.channel import Channel, ChannelClosed
from grid.worker.child import import_path, tidy
from grid.worker.child.argument_text import ArgumentText
from grid.worker.child.checkpoints import WorkerAttempt
from grid.worker.child.loading import LoadedFunction, Loader, OutdatedWorkerError
from grid.worker.child.open_files import OpenFiles
from grid.worker.child.prints import Prints
from grid.worker.child.results import SCALAR_TYPES, SCALARS_MAX, Reporter
from grid.worker.child.seeding import Seeder
from grid.worker.child.stopwatch import Stopwatch
from grid.worker.child.task_warnings import TaskWarnings
from grid.worker.child.tidy import Tidy

CHECK_INTERVAL_NS: Final = 500_000
"""The target duration of a group of tasks. The size of the groups adapts to reach it. Tasks may
suddenly become slow within a group. Finished results don't have to wait for such a group to end,
because the worker's background thread also sends them.
"""
GROUP_GROWTH: Final = 4
GROUP_TASKS_MAX: Final = 1024
PROOF_TASKS_MIN: Final = 256
"""For fewer tasks, a system call after each costs less than the proof that it is needless."""
CUDA_ERROR: Final = "CUDA error|CUDA_ERROR_(?!OUT_OF_MEMORY)|cudaError(?!MemoryAllocation)"
"""Matches errors such as a failed assertion in a kernel, after which all of a process's calls of
CUDA fail.
"""
PRINTED: Final = "its prints"
"""The label in `TaskLoop._cleanup_reasons` for a task that may have written to stdout."""


class TaskLoop:
    """Runs bundles of tasks, and holds the state that they share in this process.

    It coordinates these parts:

        loader      unpickles functions and arguments
        reporter    hands out the bundle's task indexes, and collects and sends the results
        prints      captures stdout and stderr
        stopwatch   times the tasks for the job's trace
        session     serves the grid calls that tasks make themselves, such as a nested `grid.map`
        _seeder     gives each task its own random seed
        _tidy       undoes changes to the process's settings, such as the recursion limit
    """

    _must_exit = False
    """True if a task has changed this process in a way that can't be undone."""
    _module_count = 0
    """The size of `sys.modules` after the last bundle was loaded. If the size differs later,
    more modules have been imported.
    """
    _has_warned_of_journal = False
    _attempt: WorkerAttempt | None = None
    """The running task's access to its checkpoints. It is created on first use."""
    _is_probed = False
    """True if the bundle is a *probe*: under `--verify`, its results have differed between
    machines, so it runs again to see whether its tasks read anything that varies.
    """

    def __init__(
        self,
        channel: Channel,
        setup: wire.Setup,
        cell: memoryview,
        handle_message: Callable[[Any, Any], None],
    ) -> None:
        """Prepare this process for running tasks.

        `cell` is the progress cell. Tasks may make grid calls of their own, such as `grid.map`, and
        `self.session` handles the peer's replies to those calls. The session passes every other
        message from the peer to `handle_message`.
        """
        self.loader = Loader()
        self._cell = cell
        self._recall = cell[4:]
        """The last two integers of the shared memory (see `wire.RECALL`)."""
        self._cleanup_reasons: list[str] = []
        """Labels for whatever the current task has changed, such as the process's settings. If the
        list is not empty, `_after_task` must run when the task ends.
        """
        os.register_at_fork(after_in_child=lambda: self._cleanup_reasons.append("a fork"))
        self._seeder = Seeder(setup.seed)
        self._open_files = OpenFiles()
        """The files that tasks have left open. They are flushed before their content is sent."""
        self._open_files.watch()
        self._job_folder = folder.current
        """This worker's private copy of the job's folder, or None if it has none."""
        # `opens` calls this when a task reads a file again after appending to it.
        opens.on_reread = self._warn_of_journal
        self.session = current.attach(
            channel, setup, handle_message, partial(_TaskSession, cell, self._cleanup_reasons)
        )
        # `_open_files` needs to know which task is running, and to ignore the grid's own files,
        # which are in the folder `spool`.
        self._open_files.running, self._open_files.spool = lambda: self.session.task, setup.spool
        self.session.attempt = self._running_attempt

        # Install the hooks through which a task asks for `_after_task`: for its prints, its
        # warnings and its changes to the process's settings.
        def note_process_change() -> None:
            self._cleanup_reasons.append("its process")

        self.prints = Prints(
            channel.send,
            lambda: self.session.task,
            lambda: self._cleanup_reasons.append(PRINTED),
            note_process_change,
            setup,
        )
        self.prints.install()
        task_output.take_own = self._take_prints
        self._warnings = TaskWarnings(
            lambda: cell[0] >= 0, lambda: self._cleanup_reasons.append("its warnings")
        )
        warning_hooks.forward = self._warnings.add
        # The trace shows the tasks' arguments, and must not show the values of the secret
        # (`sealed`) variables. `setup.code` is "" unless this worker has its own copy of the job's
        # files.
        secrets = [setup.env[name] for name in setup.sealed]
        self._argument_text = ArgumentText(secrets, setup.workdir if setup.code else "")
        self.stopwatch = Stopwatch(cell, self._describe_task if setup.traces else None)
        self.session.trace_failure = self.stopwatch.fails
        self.reporter = _reporter_for(setup)(
            self.session, self.prints, self._job_folder, self.stopwatch
        )
        self._tidy = Tidy(self.prints, note_process_change)
        # Tasks run one at a time here, so a task may reuse a `grid.put` object that an earlier one
        # has loaded. The cache tells tasks apart by (bundle, index).
        cache.reuses, cache.running_task = True, lambda: (cell[2], cell[0])
        SETUPS.running_task = lambda: self.session.task
        # A random generator that a task imports later must get that task's seed too.
        self._seeder.watch(lambda: self._seeder.of(self.session.seed_stage, self.session.task[1]))

    def _describe_task(self, message: wire.Slow) -> None:
        # The peer needs the description of an ended task only together with the task's report, so
        # `defer` holds it back until the next message.
        channel = self.session.channel
        (channel.defer if message.has_ended else channel.send)(message)

    def import_early(self, order: wire.ImportEarly) -> None:
        """Import the packages with which the script begins, unless it runs with `-m`."""
        from grid.worker.child.early_imports import EarlyImports

        if import_path.module:
            return
        threads.limit(order.threads)
        # The script runs the same code, so the user sees its text once.
        with self._seeder.loading(), self.prints.discarded():
            self.loader.early_imports = EarlyImports(self.session.setup.script)
        process.PROCESS.adopt()

    def claim(self, bundle: int) -> bool:
        """Show the peer that a bundle begins here. Return False if it has been recalled.

        As with tasks, the write must precede the read of the recall.
        """
        previous_bundle = self._cell[2]
        self._cell[2] = bundle
        if bundle <= self._recall[1] and bundle != self._recall[0]:
            self._cell[2] = previous_bundle
            return False
        return True

    def run(self, run: wire.Run, body: Any) -> None:
        """Run a bundle that has been claimed, and report each of its tasks once.

        The bundle consists of the tasks [run.lo, run.hi). `body` holds their pickled arguments,
        unless `run.path` names a file with them. If the function or the arguments can't be loaded,
        all tasks fail. The process exits here if it is unfit for further tasks, as after a failed
        *set-up*, which is a function that the script has passed to `grid.setup`.
        """
        reporter = self.reporter
        reporter.begin(run)
        # A bundle that has been both claimed and recalled runs only its first task.
        if self._recall[1] >= run.bundle:
            # `give_back` returns the tasks from this index on to the peer.
            reporter.give_back(run.lo + 1)
        # Collect output from threads and programs that earlier tasks have left running.
        if not self.prints.is_quiet():
            reporter.take_prints(run.lo)
        # Unpickling can run user code, which is attributed to the bundle's first task.
        self.session.task = (run.stage, run.lo, run.attempt)
        # The tasks' seeds derive from the stage's number, unless the peer names another number.
        self.session.seed_stage = run.seed or run.stage
        # The peer may allow tasks to share a `grid.put` object that is checked for changes only
        # after they have run.
        cache.checks_late = run.checks_late
        # Loading the function applies the script's settings, and runs its set-ups.
        try:
            # A task that was refused in one overlay would otherwise try each of the others in turn.
            if interruptions.needs_plain_copy(self.session):
                raise OutdatedWorkerError
            loaded = self._load(run)
        except OutdatedWorkerError:
            # Only a new worker can give the function the job's modules or folder as it needs them.
            self.session.channel.send(wire.Outdated())
            self._flush_and_exit()
        except BaseException as error:
            if SETUPS.failed:
                reporter.take_prints(run.lo)
                reporter.fail_all(error, f"a set-up failed in the worker: {error}", Cause.ERROR)
                # The set-up may be half done, so only a new worker can try it again.
                self._flush_and_exit()
            reporter.fail_all(error, f"the function can't be loaded: {error}", Cause.REFUSED)
            return
        if (loaded_call := self._load_arguments(run, body, loaded)) is None:
            return
        del body
        call, items, kind = loaded_call
        call = self._prepare_first_task(loaded, call, len(items))
        # Run the tasks. Afterwards, `taken_until` is the index after the last one that has run.
        self.stopwatch.open(
            run, lambda at: self._argument_text.of_task(loaded.function, kind, items[at - run.lo])
        )
        self._run_all(run, call, items, _may_write_unseen(loaded.function, items))
        self._cell[3] = last = reporter.taken_until - 1
        self.session.task = (run.stage, last, run.attempt)
        self._cell[0] = -1
        reporter.flush()
        # The rest comes after the last result has been sent, so that the result is not delayed.
        # `_tidy.due` is true if tasks have changed the process's settings.
        self.stopwatch.close()
        if self._tidy.due:
            self._restore_process()
        if self._must_exit:
            self._flush_and_exit()

    def _load_arguments(
        self, run: wire.Run, body: Any, loaded: LoadedFunction
    ) -> tuple[Callable[[Any], Any], Sequence[Any], int] | None:
        """Return the bundle's call, items and kind. If they can't be loaded, fail its tasks."""
        reporter = self.reporter
        try:
            # A call with futures as arguments must see the files that their tasks wrote. Unpickling
            # lists those in `inherited`. `enter_inherited` puts them over the caller's files, which
            # the function's `states` list under `folder.ASPECT.name`.
            folder.inherited.clear()
            # `call(item)` runs one task, and `items` has one item for each task.
            call, items, kind = self.loader.arguments(run, body, loaded.function)
            if self._job_folder is not None:
                folder.enter_inherited(loaded.states.get(folder.ASPECT.name) or ())
        except BaseException as error:
            beginning = "" if type(error) is GridError else "the arguments can't be loaded: "
            reporter.fail_all(error, f"{beginning}{error}", Cause.REFUSED)
            return None
        # `CALLS` marks calls that were submitted one by one, as opposed to the items of a map.
        reporter.batches_large_results = kind != wire.CALLS
        reporter.stores_results = run.stores_results and kind == wire.CALLS
        self._is_probed = run.probe
        if run.probe:
            call = reporter.probing(call)
        return call, items, kind

    def _prepare_first_task(
        self, loaded: LoadedFunction, call: Callable[[Any], Any], task_count: int
    ) -> Callable[[Any], Any]:
        """Discard what loading has produced, and return `call` with the checks that it needs."""
        # Files that have changed so far, as during imports, are no task's output.
        if self._job_folder is not None and self._job_folder.touched():
            self._job_folder.take()
            outside_writes.current.skip()
        initializers.on_end = partial(self._after_initializer, loaded)
        # The guard detects lost updates: a task changes its own copy of some data, and the script
        # expects to see that change. `around` adds that check. `seeding` reseeds the script's own
        # random generators before each task.
        if loaded.guard is not None:
            call = loaded.guard.around(loaded.guard.seeding(call, self._seed_of), task_count)
        # The grid's warnings come from the guard, or already wait in `outside_writes.current.new`.
        # They normally travel with a task's files. A worker without a copy of the job's folder
        # sends no files, so it must look for warnings after each task.
        may_warn = loaded.guard is not None or outside_writes.current.new is not None
        if may_warn and self._job_folder is None:
            call = partial(self._with_warnings, call)
        # Clean up if loading has triggered a hook, imported a module or printed (`noted`).
        if self._cleanup_reasons or len(sys.modules) != self._module_count or self.prints.noted:
            self._module_count = len(sys.modules)
            # Discard any text that set-ups and newly imported modules have printed. The script has
            # run the same code, so the user has already seen that text.
            self.prints.take()
            # Settings that imports have changed become the baseline to restore after tasks.
            process.PROCESS.adopt()
            self._restore_process()
        self._cleanup_reasons.clear()
        return call

    def _load(self, run: wire.Run) -> LoadedFunction:
        """Return the bundle's function. Raises what `Loader.function` does."""
        # If the user has called `torch.manual_seed`, per-task seeds must not override that seed.
        # `spares_torch` tells the seeder to leave PyTorch alone. There are two cases:
        # - The function is still `pickled`, so this is its first use. `loading` notices if its
        #   set-ups or imports seed PyTorch.
        # - It was used before. `has_own_seed` says whether the initializer of its process pool has
        #   seeded PyTorch (see `_after_initializer`).
        if run.fn in self.loader.pickled:
            self._seeder.spares_torch = False
            with self._seeder.loading():
                return self.loader.function(run)
        loaded = self.loader.function(run)
        self._seeder.spares_torch = loaded.has_own_seed
        return loaded

    def _after_initializer(self, loaded: LoadedFunction) -> None:
        """Keep a pool initializer's PyTorch seed, and don't report its changes as lost updates."""
        loaded.watch_again()
        self._seeder.spares_torch = loaded.has_own_seed = self._seeder.has_users_seed()

    def _run_all(
        self, run: wire.Run, call: Callable[[Any], Any], items: Sequence[Any], checks_stdout: bool
    ) -> None:
        """Run the bundle's tasks in groups, and do the periodic work between the groups."""
        # Local variables are faster than attributes in the hot loop.
        cell, seeder, reporter = self._cell, self._seeder, self.reporter
        stopwatch = self.stopwatch
        cleanup_reasons = self._cleanup_reasons
        recall = self._recall
        bundle = run.bundle
        scalars = reporter.scalars
        scalar_types = reporter.scalar_types
        stdout_size = self.prints.file_end
        open_files = self._open_files
        job_folder = self._job_folder
        arguments = iter(items)
        # The peer enforces a time limit from `cell[1]`, so each timed task needs its own group.
        one_at_a_time = run.timed
        group_size = 1
        while not self._must_exit and (group := reporter.next_tasks(group_size)):
            # Write the start time before the index. If the peer reads between the two writes, it
            # then underestimates the task's age, and never kills a task too early.
            cell[1] = began_ns = stopwatch.start(group.start, len(group))
            # This is the hot loop, so every line adds to each task's cost.
            for index, item in zip(group, arguments, strict=False):
                cell[0] = index
                # If the bundle is recalled, return its unstarted tasks to the peer. The first task
                # always runs, so that the worker makes progress.
                if recall[1] >= bundle and index > run.lo:
                    cell[0] = index - 1
                    reporter.give_back(index)
                    break
                # The seeder is `active` once a module with a random generator is imported.
                if seeder.active:
                    self._before_task(index)
                try:
                    value = call(item)
                    if cleanup_reasons:
                        self._after_task(None)
                    elif checks_stdout and stdout_size():
                        reporter.take_prints(index)
                except ChannelClosed:
                    raise
                except BaseException as error:
                    self._report_failure(index, error)
                    continue
                # Simple results, such as numbers, are only collected here, and pickled together.
                if type(value) in scalar_types:
                    scalars.append(value)
                else:
                    if open_files.files or (job_folder and job_folder.touched(by_programs=False)):
                        self._take_files(index)
                    reporter.add_result(index, value)
                    del value
            now_ns = stopwatch.ended(group.stop)
            if reporter.taken_until == group.start:
                break  # No task of this group has run.
            # We can't tell which task of the group wrote the files that are left, so they go
            # with its first unreported one. The next tasks will probably write too, and run one at
            # a time so that each one's files are sent with its own result.
            if self._take_files(group.start):
                one_at_a_time = True
            # Any text that is left comes from a finalizer, a thread or a program.
            if not self.prints.is_quiet():
                reporter.take_prints(group.start)
            # Stop if the bundle is finished or recalled. Otherwise prepare the next group.
            if group.stop == run.hi:
                break
            if recall[1] >= bundle:
                reporter.give_back(group.stop)
                break
            group_size = 1 if one_at_a_time else _next_group_size(group_size, now_ns - began_ns)
            if self._tidy.due:
                self._restore_process()
                # The next task may change the process too, so check again after a single task.
                group_size = 1
            next_count = min(group_size, run.hi - group.stop)
            if now_ns >= reporter.flush_at_ns or len(scalars) + next_count > SCALARS_MAX:
                reporter.flush()

    def _take_files(self, index: int) -> bool:
        """Attach any changed files to the result of task `index`. Return True if there were any."""
        if self._open_files.files:
            self._open_files.flush()
        return (
            self._job_folder is not None
            and self._job_folder.touched()
            and self.reporter.take_files(index)
        )

    def _running_attempt(self) -> WorkerAttempt | None:
        """Return the checkpoints of the running task, or None between tasks."""
        if self._attempt is None and self._cell[0] >= 0:
            self._cleanup_reasons.append("its checkpoints")
            # A probe must see all that the task does, so it runs the task from its beginning.
            may_save = not self._is_probed
            self._attempt = WorkerAttempt(self.session, self.prints, self._open_files, may_save)
        return self._attempt

    def _warn_of_journal(self, path: str) -> None:
        """Warn of a task that reads a file again after appending to it, as if it were a journal.

        Each worker has its own copy of the file, so tasks can't communicate through it. The script
        warns too, but only when two results have arrived, which may take hours. Only task 1 of a
        map warns here, because its index proves that the map has more than one task.
        """
        # `batches_large_results` serves here as the sign that the bundle belongs to a map.
        if (
            self._cell[0] == 1
            and self.reporter.batches_large_results
            and not self._has_warned_of_journal
        ):
            self._has_warned_of_journal = True
            tell(
                f"a task reads and appends to {os.path.relpath(path)!r}. If other tasks share that "
                "file, it won't see what they append: pass the data in results, or use an actor"
            )

    def _with_warnings(self, call: Callable[[Any], Any], item: Any) -> Any:
        """Run one task, and attach the grid's new warnings to its result."""
        value = call(item)
        self._attach_warnings()
        return value

    def _attach_warnings(self) -> None:
        """Send new warnings with the running task's result, unless they will go with its files."""
        if self._job_folder is None and outside_writes.current.new:
            self.reporter.attach(self._cell[0], outside_writes.current.take())

    def _take_prints(self) -> bytes:
        """Remove and return the running task's output so far, including its warnings."""
        self._warnings.print_all()
        printed = self.prints.take()
        self.prints.flush()
        return printed

    def _seed_of(self, number: int) -> int:
        """Return this task's seed for the generator whose original state hashes to `number`."""
        return task_seed(stage_seed(number, self.session.seed_stage), self._cell[0])

    def _report_failure(self, index: int, error: BaseException) -> None:
        """Clean up after task `index`, and report its error together with its files."""
        with contextlib.suppress(Exception):
            self._after_task(error)
        with contextlib.suppress(Exception):
            if re.search(CUDA_ERROR, str(error)):
                self._must_exit = self._seeder.active = True
        self._take_files(index)
        main_module.explain(error)
        self.reporter.fail(index, error, error.__traceback__)

    def _before_task(self, index: int) -> None:
        """Seed the generators for a task, or exit if the last task has left the process unfit."""
        if self._must_exit:
            self._flush_and_exit()
        self._seeder.seed(self._seeder.of(self.session.seed_stage, index))

    def _after_task(self, error: BaseException | None) -> None:
        """Clean up after a task, which has raised `error` unless that is None.

        Raises any error from waiting for the task's own grid calls.
        """
        if current.is_forked():
            self._exit_fork(error)
        # Printing changes no setting, so it needs no more than the periodic check of the process.
        if error is None and self._cleanup_reasons == [PRINTED] and self.prints.installed:
            self._cleanup_reasons.remove(PRINTED)
            self.reporter.take_prints(self._cell[0])
            return
        try:
            # Wait for the task's threads. With a copy of the job's folder, also warn of
            # subprocesses that are still running, whose files would come too late.
            tidy.finish(self._job_folder is not None)
            if self.session.nested:
                self.session.finish_task(error)
                self._attach_warnings()
        finally:
            self._attempt = None
            self.reporter.take_prints(self.session.task[1])
            self.reporter.attach(self.session.task[1], TaskEffects(warnings=self._warnings.take()))
            self._restore_process()

    def _restore_process(self) -> None:
        """Undo the tasks' changes to the process's settings, or else arrange for it to exit."""
        try:
            self._tidy.put_right()
        except Exception:
            # The process can't be restored, so it must exit before the next task. The hot loop does
            # not check `_must_exit`, so set `seeder.active` too. The loop then calls
            # `_before_task`, which exits.
            self._must_exit = self._seeder.active = True
        self._cleanup_reasons.clear()

    def _flush_and_exit(self) -> None:
        """Send the finished results and exit. The peer gives the remaining tasks to another
        worker.
        """
        self._cell[0] = -1
        self._take_files(0)  # Index 0 attaches the files to the first unreported task.
        self.reporter.flush()
        os._exit(0)

    def _exit_fork(self, error: BaseException | None) -> NoReturn:
        """End a process that a task has forked, and that has now left the task's function.

        The process exits as a program would. It must not report the task or begin the next one.
        """
        status = 1
        try:
            if error is None:
                status = 0
            elif isinstance(error, SystemExit) and isinstance(error.code, int | None):
                status = error.code or 0
            else:
                sys.excepthook(type(error), error, error.__traceback__)
            self._open_files.flush()
        finally:
            os._exit(status)


class _TaskSession(Session):
    """The session through which tasks make grid calls of their own.

    It reads the current task's index from the progress cell. The hot loop therefore doesn't have to
    set the attribute `task` before every task.
    """

    def __init__(self, cell: memoryview, cleanup_reasons: list[str], *args: Any) -> None:
        self._cell = cell
        self._cleanup_reasons = cleanup_reasons
        super().__init__(*args)

    @property
    def nested(self) -> bool:
        """True if the running task has made grid calls of its own."""
        return self._nested

    @nested.setter
    def nested(self, value: bool) -> None:
        self._nested = value
        if value:
            self._cleanup_reasons.append("calls")
            # Nested tasks may read files unobserved, so assume that the whole folder was read.
            touches.current.give_up()

    @property
    def task(self) -> tuple[int, int, int]:
        """The running task's (stage, index, attempt). Between tasks, it is the last value set."""
        stage, index, attempt = self._last_set_task
        running = self._cell[0]
        return stage, index if running < 0 else running, attempt

    @task.setter
    def task(self, value: tuple[int, int, int]) -> None:
        self._last_set_task = value


def _reporter_for(setup: wire.Setup) -> type[Reporter]:
    """Return the reporter's class. `--verify` needs one that lets results be compared singly."""
    if not setup.verify:
        return Reporter
    from grid.worker.child.separate import SeparateReporter

    # Temporary files have random names, which would make equal results differ.
    tmpdir_results.sender = None
    return SeparateReporter


def _may_write_unseen(function: Callable[..., Any], items: Sequence[Any]) -> bool:
    """Return False only if these tasks can't write to stdout except through `sys.stdout`."""
    return not (
        len(items) >= PROOF_TASKS_MIN
        and purity.is_closed(function, [function])
        # An argument of another type could bring code of its own.
        and SCALAR_TYPES.issuperset(map(type, items))
    )


def _next_group_size(group_size: int, elapsed_ns: int) -> int:
    """Return the next group's size, given that the last `group_size` tasks took `elapsed_ns`."""
    if elapsed_ns < CHECK_INTERVAL_NS // GROUP_GROWTH:
        return min(GROUP_TASKS_MAX, group_size * GROUP_GROWTH)
    return (
        max(1, group_size * CHECK_INTERVAL_NS // elapsed_ns)
        if elapsed_ns > CHECK_INTERVAL_NS
        else group_size
    )
