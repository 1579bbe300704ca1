"""A dormant group is completed even by a peer whose arrival it has missed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from grid.peer.jobs.dormancy import AWAKE_JOBS, Dormancy
from grid.replication.dormant import Dormant


@pytest.mark.parametrize(
    ("replicas", "is_suitable", "is_woken"), [(3, True, True), (3, False, False), (2, True, False)]
)
def test_peer_arrives_while_a_group_is_closing(replicas, is_suitable, is_woken):
    hosted = Mock()
    hosted.jobs.me = b"leader"
    hosted.led.mesh.connected.return_value = [b"member", b"newcomer"]
    hosted.replicas.has_newcomers.return_value = is_suitable
    spec = SimpleNamespace(options=SimpleNamespace(replicas=replicas, timeout_s=0))
    members = (b"leader", b"member")
    line = [
        SimpleNamespace(job=position, spec=spec, dormant=Dormant(None, 1, b"leader", members))
        for position in range(AWAKE_JOBS + 1)
    ]
    Dormancy(hosted)._tend(line)
    woken = [call.args[1] for call in hosted.nursery.start_soon.call_args_list]
    assert (line[-1].job in woken) == is_woken
