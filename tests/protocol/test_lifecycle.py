"""A job's phase and a peer's role follow from events, which may come late or twice."""

from itertools import product

from grid.protocol.lifecycle import BEGUN, PHASES, ROLES, Event, Life, Phase, Role, is_legal, step
from grid.scheduler.job_life import JobLife


def after(*events):
    """Return a new job's state after these events, which happen at the times 0, 1, 2 and so on."""
    life = Life()
    for now_s, event in enumerate(events):
        life = step(life, event, now_s)
    return life


def test_job_passes_through_its_phases():
    path = {
        Event.DEPENDENCY_PENDING: Phase.AWAITING_DEPENDENCIES,
        Event.DEPENDENCIES_ENDED: Phase.STARTING,
        Event.NO_MACHINE_FITS: Phase.AWAITING_MACHINE,
        Event.NO_ROOM: Phase.QUEUED,
        Event.ADMITTED: Phase.STARTING,
        Event.SCRIPT_STARTED: Phase.RUNNING,
        Event.SCRIPT_EXITED: Phase.FINISHING,
        Event.START_FAILED: Phase.INTERRUPTED,
        Event.OUTCOME_STORED: Phase.ENDED,
    }
    for count, phase in enumerate(path.values(), 1):
        assert after(*list(path)[:count]).phase is phase


def test_every_event_has_a_transition():
    assert {*PHASES, *ROLES} == {*Event}


def test_repeated_event_changes_nothing():
    for phase, role, event in product(Phase, Role, Event):
        once = step(Life(phase, role), event, 1)
        assert step(once, event, 2) == once


def test_nothing_revives_an_archived_job():
    for event in Event:
        assert after(Event.ARCHIVED, event) == (Phase.ENDED, Role.ARCHIVED, 0)


def test_late_news_of_its_wait_leaves_a_job_begun():
    for event in (Event.DEPENDENCY_PENDING, Event.DEPENDENCIES_ENDED, Event.ADMITTED):
        assert after(Event.SCRIPT_STARTED, event).phase in BEGUN


def test_dormant_job_keeps_the_time_at_which_it_began_to_close():
    life = after(Event.ELECTED, Event.NO_ROOM, Event.PUT_TO_SLEEP, Event.DEPOSED, Event.CLOSED)
    assert life == (Phase.QUEUED, Role.DORMANT, 2)


def test_late_and_repeated_events_are_legal():
    assert is_legal(after(Event.OUTCOME_STORED), Event.SCRIPT_EXITED)
    assert is_legal(after(Event.NO_ROOM, Event.ADMITTED), Event.ADMITTED)
    assert is_legal(after(Event.ELECTED, Event.PUT_TO_SLEEP), Event.DEPOSED)


def test_illegal_event_is_logged_and_changes_nothing(tmp_path, caplog):
    life = JobLife(tmp_path)
    life.advance(Event.NO_ROOM)
    assert not caplog.records
    life.advance(Event.SCRIPT_EXITED)
    assert life.phase is Phase.QUEUED
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert "SCRIPT_EXITED, which is illegal in the phase queued" in caplog.text
