"""Tests that each option of a script's header is parsed as its own type."""

from pathlib import Path

from grid.ipc import script_header


def test_only_sizes_and_durations_are_converted():
    lines = (
        "/// script",
        "[tool.grid]",
        'script-on = "here"',
        'timeout = "2m"',
        'memory = "1G"',
        "///",
    )
    header = script_header.read(Path("job.py"), "".join(f"# {line}\n" for line in lines))
    assert header.options == {"script-on": "here", "timeout": 120, "memory": 1 << 30}
