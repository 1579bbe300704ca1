"""A job that certainly reads a variable which its user has, and hasn't passed, is refused."""

from pathlib import Path

from grid.packing import checks


def test_dotenv_is_passed_on_once_each_name_is_passed_or_meant_to_be_absent(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text('# OLD=1\nexport A=1\nKEY = "first\nsecond=="\n')
    assert checks.is_passed_on(str(path), {"env": {"A": "1"}, "without": ["KEY"]})
    assert not checks.is_passed_on(str(path), {"env": {"A": "1"}})
    assert not checks.is_passed_on(__file__, {"env": {}})
