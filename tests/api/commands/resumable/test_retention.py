"""The record of a resumable program keeps its last complete save, and a search finds it."""

import signal
from types import SimpleNamespace

from grid.api.commands.resumable import attempt, retention, trial
from grid.api.commands.resumable.trial import Trial
from grid.ipc import progress, wire
from grid.ipc.progress import ProgramSnapshot, Progress

GB = 1 << 30


class Program:
    """Takes snapshots whose blobs are named by the test, and makes attempts."""

    def __init__(self):
        self.record = Progress()
        self.start()

    def start(self):
        """Begin an attempt, and return the blobs that it gets."""
        self.record = progress.decode(progress.encode(self.record))
        origin = next(iter(trial.choices(self.record)), None)
        self.trial = Trial(self.record, origin)
        self.ran_s = 0.0
        return origin and names(origin)

    def takes(self, blobs, after_s=5, *, size=GB, is_quiet=True, is_new=True, **more):
        self.ran_s += after_s
        generation = (self.record.newest.generation if self.record.newest else 0) + is_new
        sizes = dict.fromkeys(blobs.encode().split(), size)
        key = self.trial.began_s + self.ran_s
        snapshot = ProgramSnapshot([], sizes, 1, 1, generation, is_quiet, "desk", 0.0, key, **more)
        retention.add(self.record, snapshot)
        retention.mark_safe(self.record)
        self.trial.review(self.ran_s)
        return key

    def fails_until_it_gives_up(self, leaves=lambda: None):
        """Return what each attempt has started with."""
        starts = []
        while True:
            starts.append(self.start())
            leaves()
            if not self.trial.fail(1.0):
                self.record.has_given_up = True
                return starts

    @property
    def kept(self):
        return [*map(names, self.record.snapshots())]


def names(snapshot):
    return b" ".join(snapshot.blobs).decode()


def saved(*versions):
    program = Program()
    for version in versions:
        program.takes(version, 60)
    return program


def test_three_versions_are_kept_and_a_growing_log_displaces_none():
    program = saved("1", "2", "3", "4")
    for _ in range(100):
        program.takes("4", is_new=False)
    assert set(program.record.blobs()) <= {b"2", b"3", b"4"}
    assert "3" in program.kept
    assert len(program.kept) == retention.SNAPSHOTS_MAX


def test_complete_save_outlasts_the_pauses_of_a_slow_one():
    def shards(done):
        return " ".join(f"{'new' if n < done else 'old'}{n}" for n in range(30))

    program = saved("a b", "c d", shards(0))
    program.takes(shards(0), 60, is_new=False)
    for done in range(1, 30):
        program.takes(shards(done), 6)
    assert shards(0) in program.kept


def test_last_snapshot_with_the_file_closed_outlasts_a_status_file_that_changes():
    program = saved("1", "2")
    program.takes("3")
    for step in range(100):
        program.takes(f"torn{step}", open_files=["model"])
    assert "3" in program.kept
    assert len(program.record.blobs()) == retention.VERSIONS_MAX


def test_save_at_a_signal_outlasts_the_next_torn_ones():
    program = saved("1", "2")
    program.takes("3", is_quiet=False)
    program.start()
    for step in range(20):
        program.takes(f"torn{step}", is_quiet=False)
    assert "3" in program.kept


def test_search_tries_the_newest_twice_and_returns_to_it():
    program = saved("1", "2", "3")
    assert program.fails_until_it_gives_up() == ["3", "3", "2", "1"]
    assert program.kept == ["3", "2", "1"]
    assert program.fails_until_it_gives_up() == ["3"]
    trial.take_over(program.record)
    assert program.fails_until_it_gives_up() == ["3", "3", "2", "1"]


def test_what_failed_attempts_write_beside_an_old_save_never_passes_for_the_newest():
    program = saved("1", "2", "3")
    program.fails_until_it_gives_up(lambda: program.takes(names(program.record.newest), 1))
    assert [*dict.fromkeys(program.kept)] == ["3", "2", "1"]
    assert program.start() == "3"


def test_job_that_ends_during_a_search_leaves_the_newest_to_its_retry():
    program = saved("1", "2")
    for _ in range(2):
        program.start()
        assert program.trial.fail(1.0)
    assert program.start() == "1"
    trial.take_over(program.record)
    assert program.start() == "2"


def test_attempt_that_gets_further_ends_the_search_and_keeps_its_saves():
    program = saved("1", "torn")
    for _ in range(2):
        program.start()
        assert program.trial.fail(1.0)
    assert program.start() == "1"
    program.takes("2", 30)
    assert not program.trial.fail(31.0)
    assert program.start() == "2"


def test_program_that_saves_and_asks_for_a_retry_is_never_taken_back():
    program = saved("0")
    for chunk in range(1, 20):
        program.takes(str(chunk), is_quiet=False)
        assert not program.trial.fail(5.0)
        program.record.has_given_up = True
        assert program.start() == str(chunk)


def test_half_rewritten_file_is_tried_only_after_its_previous_version():
    program = saved("1")
    key = program.takes("2")
    program.takes("torn", open_files=["model"], intact_key=key)
    assert program.fails_until_it_gives_up() == ["2", "2", "1", "torn"]


def test_start_from_the_submitted_files_keeps_the_snapshots_that_were_out_of_reach():
    program = saved("1", "2")
    Trial(program.record, None)
    assert program.start() == "2"


def test_failed_starts_displace_no_snapshot_from_before_them():
    program = Program()
    for blobs in ("whole", *(f"torn{n}" for n in range(9))):
        program.takes(blobs, size=1)
    for _ in range(5):
        trial.take_over(program.record)
        starts = program.fails_until_it_gives_up(lambda: program.takes("torn", 1, size=1))
        assert "whole" in starts


def test_snapshot_that_was_out_of_reach_is_preferred_until_it_is_overtaken():
    program = saved("1", "2")
    program.trial, program.ran_s = Trial(program.record, program.record.spare), 0.0
    program.takes("1 log", is_new=False)
    assert names(trial.choices(program.record)[0]) == "2"
    program.takes("3", 60)
    assert program.start() == "3"


def test_full_disk_leaves_the_newest_and_the_spare():
    program = saved("1", "2", "3")
    retention.make_room(program.record)
    assert program.kept == ["3", "2"]


def test_line_says_why_the_program_could_not_save():
    setup = SimpleNamespace(name="desk", is_shell=False)
    session = SimpleNamespace(setup=setup, stop_order=wire.Stop(keeps_output=False))
    assert attempt._why_unsaved(session, [-signal.SIGTERM, 0]) == ""
    assert "on desk: grid set --grace" in attempt._why_unsaved(session, [-signal.SIGKILL])
    assert "grid join --service" in attempt._why_unsaved(session, [-signal.SIGHUP])
    setup.is_shell = True
    assert attempt._why_unsaved(session, [-signal.SIGHUP]) == ""
