"""The links in a job's tarball never lead the peer's own writes out of the job's folder."""

import os
import tarfile

import pytest

from grid.protocol.errors import RefusedError
from grid.worker.tarball import add_links, unpack


def lay_out(tmp_path, *entries):
    with tarfile.open(tmp_path / "code.tar", "w") as tar:
        for name, target in entries:
            info = tarfile.TarInfo(name)
            if target:
                info.type, info.linkname = tarfile.SYMTYPE, str(target)
            tar.addfile(info)
    unpack(tmp_path / "code.tar", tmp_path / "code")
    add_links(tmp_path / "code.tar", tmp_path / "code")


def test_nothing_is_written_through_a_link(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    lay_out(tmp_path, ("a", outside), ("a/file", ""), ("a/link", "/x"), ("b/c", outside))
    assert os.listdir(outside) == []
    assert sorted(os.listdir(tmp_path / "code/a")) == ["file", "link"]
    assert (tmp_path / "code/b/c").readlink() == outside


def test_a_link_outside_the_folder_is_refused(tmp_path):
    with pytest.raises(RefusedError, match="leads out"):
        lay_out(tmp_path, ("../link", "/x"))
