"""Who may run which job, whom a peer trusts, and who can read a job's `--env` values."""

from __future__ import annotations

import os
import pickle
from pathlib import Path

import pytest
from msgspec.structs import replace

from dht.core.membership import ROLES, Membership
from grid.api.pickling import paths
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.values import OUT_OF_BAND_BYTES, Pickled, pickle_value
from grid.ipc.control_client import ControlError
from grid.peer.policy.trust import TrustList
from grid.protocol import codec, env_encryption
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobOptions
from grid.protocol.policy import Policy, Refusal, refusal
from grid.worker.sandbox.probe import Probe
from tests.doubles.material import LEADER, MEMBERSHIP, NOW_S, OTHER, ROOT, THIEF, spec

OWN, FOREIGN = spec(submitter=THIEF), spec()
SAME_OWNER = replace(FOREIGN, owner=THIEF.id)
ONLINE = JobOptions(network=True)
NONE = Probe("", "there is none", "install it")


def test_who_runs_which_job() -> None:
    for role, policy, job, expected in [
        ("worker", Policy(), FOREIGN, None),
        ("member", Policy(sandbox=False), OWN, None),
        ("admin", Policy(sandbox=False), FOREIGN, Refusal.TRUST),
        (
            "member",
            Policy(sandbox=False, trusted=(OTHER.id,), trusts_owner=True),
            FOREIGN,
            Refusal.TRUST,
        ),
        ("member", Policy(sandbox=False, trusted=(LEADER.id,)), FOREIGN, None),
        ("member", Policy(sandbox=False, trusts_all=True), FOREIGN, None),
        # an admin can sign for any owner
        ("member", Policy(sandbox=False), SAME_OWNER, Refusal.TRUST),
        ("member", Policy(sandbox=False, trusts_owner=True), SAME_OWNER, None),
        ("member", Policy(trusts_all=True), replace(OWN, options=ONLINE), Refusal.NETWORK),
        ("member", Policy(network=True), replace(FOREIGN, options=ONLINE), None),
        ("submitter", Policy(trusts_all=True), SAME_OWNER, Refusal.ROLE),
        ("submitter", Policy(), OWN, None),
    ]:
        member = MEMBERSHIP.admit(THIEF.public, ROLES[role], b"", NOW_S)[-1]
        assert refusal(member, policy, job) is expected, (role, policy)


async def test_a_machine_gains_no_trust_by_the_name_that_it_gives_itself(tmp_path: Path) -> None:
    async def members() -> dict[str, str]:
        return {"11" * 20: "desk", "22" * 20: "desk", "33" * 20: "44" * 8, "55" * 20: "lap"}

    trust = TrustList(tmp_path / "trusted", MEMBERSHIP, NONE, network=False)
    for word in ("desk", "44" * 8, "", "5"):
        with pytest.raises(ControlError):
            await trust.add(["lap", word], members)
    assert trust.policy == Policy(sandbox=False)
    await trust.add(["lap", "2222"], members)
    assert TrustList(tmp_path / "trusted", MEMBERSHIP, NONE, network=False).policy.trusted == (
        b"\x55" * 20,
        b"\x22" * 20,
    )
    assert not TrustList(
        tmp_path / "trusted", Membership.found(LEADER, OTHER, NOW_S), NONE, network=False
    ).names


def test_trust_in_the_owners_machines_can_be_undone_and_damage_does_not_restore_it(
    tmp_path: Path,
) -> None:
    mine = Membership(
        ROOT.public, THIEF, MEMBERSHIP.admit(THIEF.public, ROLES["member"], LEADER.id, NOW_S)
    )
    trust = TrustList(tmp_path / "trusted", mine, NONE, network=False)
    assert trust.policy.trusts_owner
    trust.remove(["owner"])
    assert not TrustList(tmp_path / "trusted", mine, NONE, network=False).policy.trusts_owner
    (tmp_path / "trusted").write_text("{")
    assert not TrustList(tmp_path / "trusted", mine, NONE, network=False).policy.trusts_owner


def test_only_the_jobs_key_opens_its_values() -> None:
    key, env = b"k" * 32, {"TOKEN": "open sesame \udce9"}
    job = replace(FOREIGN, sealed_env=env_encryption.encrypt_env(env, key))
    wrapped = env_encryption.wrap(key, b"job", THIEF)
    assert b"sesame" not in codec.encode(job)
    assert key not in wrapped
    assert env_encryption.decrypt_env(job, env_encryption.unwrap(wrapped, b"job", THIEF)) == env
    for other, wrong in ((job, b""), (job, b"short"), (job, b"x" * 32), (FOREIGN, key)):
        with pytest.raises(RefusedError):
            env_encryption.decrypt_env(other, wrong)
    with pytest.raises(RefusedError):
        env_encryption.unwrap(wrapped, b"job", OTHER)


def test_values_travel_in_pickles_as_references() -> None:
    value = [
        "open sesame",
        {"Bearer open sesame, open sesame \udce9!": "1"},
        Path("/a/collections"),
        pickle.Pickler,
    ] * 2
    paths.set_secrets(["open sesame", "1", "open sesame \udce9", "collections", "PosixPath"])
    try:
        data = paths.relocatable(pickle.dumps(value, 5))
        assert b"sesame" not in data
        assert pickle.loads(data) == value
    finally:
        paths.set_secrets([])


@pytest.mark.parametrize("text", ["open sesame", "/peer/code"])
def test_nor_do_large_arguments_hold_values_or_the_peers_paths(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "_code", "/peer/code")
    monkeypatch.setattr(paths, "_code_bytes", b"/peer/code")
    paths.set_secrets(["open sesame"])
    try:
        for value in ("x" * OUT_OF_BAND_BYTES + text, (bytearray(OUT_OF_BAND_BYTES), text)):
            item = pickle_value(value, ClassTable())
            data = b"".join(item.parts) if isinstance(item, Pickled) else item
            assert data.count(text.encode()) == 0
            assert pickle.loads(data) == value
    finally:
        paths.set_secrets([])


def test_a_function_that_names_environ_does_not_carry_the_callers_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DECOY", "open sesame")
    data = cloud_dumps((os.environ, os.environb, os.environ.get))
    assert b"sesame" not in data
    assert pickle.loads(data)[0] is os.environ
