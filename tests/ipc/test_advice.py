"""Tests which paths a message may suggest sharing or sending."""

import pytest

from grid.ipc import advice

CASES = {
    advice.FOR_SECRETS: "~/.netrc ~/.aws ~/.aws/config /lab/.env /lab/privkey.pem /etc/shadow",
    advice.FOR_PERSONAL: "~ /nfs / /home /home/bob /root ~/.config /etc /tmp /srv",
    advice.FOR_PEER: "/srv/peer /srv/peer/jobs ~/.local/state/peergrid/a",
    "": "/data ~/data /home/bob/data /srv/peers /etc/tool.conf ~/.config/tool.toml",
}


@pytest.mark.parametrize("expected", CASES)
def test_path_gets_its_objection(expected, monkeypatch):
    monkeypatch.setenv("HOME", "/nfs/ann")
    paths = CASES[expected].split()
    found = {path: advice.objection(path, "/srv/peer") for path in paths}
    assert found == dict.fromkeys(paths, expected)
