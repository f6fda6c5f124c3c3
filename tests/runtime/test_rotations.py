"""Tests which steps of a CA rotation a component accepts, and what it trusts after them."""

import asyncio
import base64
import sys
from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from tests.support.certificates import Authority
from tests.support.waiting import until
from tidegate_runtime.enrolment.renewal import check_soon, keep_renewed
from tidegate_runtime.enrolment.rotation import extended
from tidegate_runtime.enrolment.signing import Signer, Statement, to_der
from tidegate_runtime.tls.rotations import ABANDONED, offered_steps, steps_file, trusted_after


class Generation:
    def __init__(self, number):
        times = {"starts": datetime.now(UTC), "ends": datetime.now(UTC) + timedelta(days=1)}
        self.main = Signer.new(f"Tidegate authority {number}", **times)
        self.sites = Signer.new(f"Tidegate sites {number}", **times)
        self.devices = self.sites.for_devices()
        self.ders = [to_der(one.certificate) for one in (self.main, self.sites, self.devices)]
        self.at_edge = self.ders[::2]


def step(number, old, new, signer, name=""):
    old, new = ([base64.b64encode(der).decode() for der in ders] for ders in (old, new))
    return signer.state(Statement(kind="rotate", name=name, expires_s=1, step=number, old=old, new=new))


A, B, C, OTHER = map(Generation, (1, 2, 3, 9))
STEPS = [
    step(1, A.ders, B.ders, A.main),
    step(2, A.ders, B.ders, B.main),
    step(3, B.ders, C.ders, B.main),
    step(4, B.ders, C.ders, C.main),
]
WITH_ABANDONED = [
    STEPS[0],
    step(2, B.ders, A.ders, A.main, ABANDONED),
    step(3, A.ders, C.ders, A.main),
    step(4, A.ders, C.ders, C.main),
]


@pytest.mark.parametrize(("count", "trusted"), [(0, [A]), (1, [A, B]), (2, [B]), (3, [B, C]), (4, [C])])
def test_an_edge_follows_any_number_of_steps_at_once_and_never_gains_the_site_ca(count, trusted):
    steps = extended([], A.at_edge, STEPS[:count])
    assert set(trusted_after(A.at_edge, steps)) == {der for one in trusted for der in one.at_edge}


def test_an_edge_that_joined_after_a_rotation_follows_the_next():
    assert trusted_after(B.at_edge, extended([], B.at_edge, STEPS)) == C.at_edge


@pytest.mark.parametrize("followed", [0, 1, 2])
@pytest.mark.parametrize(("count", "trusted"), [(2, [A, B]), (3, [A, B, C]), (4, [C])])
def test_an_abandoned_ca_is_trusted_until_the_next_retirement(followed, count, trusted):
    offered = offered_steps(extended([], A.ders, WITH_ABANDONED[:count]))
    steps = extended(extended([], A.at_edge, WITH_ABANDONED[:followed]), A.at_edge, offered)
    assert len(offered) == steps[-1].number == count
    assert set(trusted_after(A.at_edge, steps)) == {der for one in trusted for der in one.at_edge}


def test_only_the_old_cas_key_abandons_and_only_before_the_retirement():
    overlap, retired = (extended([], A.at_edge, STEPS[:count]) for count in (1, 2))
    forged = [step(2, B.ders, A.ders, signer, ABANDONED) for signer in (B.main, A.sites, OTHER.main)]
    forged += [step(2, B.ders, OTHER.ders, signer, ABANDONED) for signer in (A.main, OTHER.main)]
    assert extended(overlap, A.at_edge, [*forged, step(2, B.ders, A.ders, A.main)]) == overlap
    late = [step(number, B.ders, A.ders, A.main, ABANDONED) for number in (2, 3, 4)]
    assert extended(retired, A.at_edge, late) == retired


def test_an_abandoned_cas_key_adds_no_step():
    known = extended([], A.at_edge, WITH_ABANDONED[:2])
    offered = [STEPS[1], STEPS[2], step(3, A.ders, C.ders, B.main)]
    assert extended(known, A.at_edge, offered) == known


def test_other_cas_are_left_alone():
    steps = extended([], A.at_edge, STEPS)
    assert trusted_after(OTHER.ders, steps) == OTHER.ders
    assert set(trusted_after([A.ders[0], OTHER.ders[0]], steps)) == {C.ders[0], OTHER.ders[0]}


@pytest.mark.parametrize(
    "offered",
    [
        step(1, A.ders, OTHER.ders, A.sites),
        step(1, A.ders[::-1], OTHER.ders, A.devices),
        step(2, A.ders, OTHER.ders, OTHER.main),
        step(2, A.ders, A.ders[::-1], A.devices),
        A.main.state(Statement(kind="list", expires_s=1)),
        *("", "a.b", "W10.x", None, 7),
    ],
    ids=range(10),
)
def test_only_the_cas_key_introduces_a_ca(offered):
    assert extended([], A.at_edge, [offered]) == []


@pytest.mark.parametrize("count", [1, 2])
def test_the_old_key_has_no_say_once_its_successor_is_known(count):
    known = extended([], A.at_edge, STEPS[:count])
    others = [step(number, old.ders, OTHER.ders, A.main) for number in (1, 2, 3) for old in (A, B)]
    assert extended(known, A.at_edge, [*others, step(2, A.ders, B.ders, A.main), STEPS[0]]) == known


@pytest.mark.parametrize("announced", [0, 2], ids=["restored", "retired"])
async def test_a_step_that_a_bridge_announces_during_a_check_brings_the_next_check_forward(tmp_path, announced):
    identity, questions = Authority(tmp_path / "ca").identity("plant"), asyncio.Queue()
    steps_file(identity.certificate).write_text(STEPS[0])

    async def ask(question):
        questions.put_nowait(question["ask"])
        check_soon(announced)
        return {"step": 1, "again_s": 86_400}

    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        keeper = tasks.create_task(keep_renewed(identity, ask))
        assert [await questions.get(), await questions.get()] == ["check", "check"]
        keeper.cancel()


async def test_a_component_that_cannot_load_the_code_for_a_rotation_keeps_running(tmp_path, monkeypatch):
    identity = Authority(tmp_path / "ca").identity("plant")
    monkeypatch.setitem(sys.modules, "tidegate_runtime.enrolment.rotation", None)

    async def ask(_question):
        return {"step": 1, "steps": STEPS[:1]}

    with capture_logs() as logs:
        async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
            keeper = tasks.create_task(keep_renewed(identity, ask))
            await until(lambda: logs)
            keeper.cancel()
    assert (logs[0]["event"], "can't be loaded" in logs[0]["reason"]) == ("certificate_not_renewed", True)
