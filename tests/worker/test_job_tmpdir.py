"""Tests the `$TMPDIR` of a job that runs without a sandbox."""

from pathlib import Path

from grid.worker.job_tmpdir import held

JOB = bytes(range(16))


def test_last_workspace_removes_the_empty_folder(tmp_path):
    with held(JOB, str(tmp_path)) as first:
        with held(JOB, str(tmp_path)) as second, held(bytes(16), str(tmp_path)) as other:
            assert first == second != other
        assert Path(first).stat().st_mode & 0o777 == 0o700
    assert not any(tmp_path.iterdir())


def test_folder_with_a_file_stays(tmp_path):
    with held(JOB, str(tmp_path)) as folder:
        Path(folder, "model").write_text("weights")
    assert Path(folder, "model").read_text() == "weights"


def test_link_under_the_folders_name_is_not_used(tmp_path):
    with held(JOB, str(tmp_path)) as folder:
        link = Path(folder)
    link.symlink_to(tmp_path)
    with held(JOB, str(tmp_path)) as folder:
        assert folder == ""
    assert link.is_symlink()


def test_missing_parent_gives_no_folder(tmp_path):
    with held(JOB, str(tmp_path / "absent")) as folder:
        assert folder == ""
