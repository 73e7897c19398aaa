"""Tests for the number of password checks that logins cause."""

import asyncio
from unittest import mock

from support.state_daemons import served

from food.gateway.proto.errors import LOGIN_FAILED, UNAVAILABLE
from food.gateway.services.auth import logins
from food.shared import passwords


async def burst(services, state, attempts):
    """Run these logins concurrently, and return the results and the number of password checks."""
    if not state.state.access.table.enabled:
        for change, *args in ("add_user", "root", b"right"), ("grant_role", "root", "root"), ("enable",):
            await state.write("auth", change, args)
    services.logins.tokens.use_secret(b"secret", "c")
    calls = [services.logins.authenticate({"name": name, "password": password}) for name, password in attempts]
    checks = mock.Mock(side_effect=bytes.__eq__)
    with mock.patch.object(passwords, "verify_password", checks), mock.patch.object(logins, "PENALTY_S", 0):
        return await asyncio.gather(*calls, return_exceptions=True), checks.call_count


@served
async def test_a_right_password_is_checked_once_and_only_until_it_is_changed(services, state):
    for hashes in (1, 0):
        answers, made = await burst(services, state, [("root", "right")] * 1_000)
        assert made == hashes and all(answer["token"] for answer in answers)
    await state.write("auth", "set_password", ["root", b"another"])
    assert (await burst(services, state, [("root", "right")]))[0][0].args == LOGIN_FAILED


@served
async def test_unknown_names_share_no_check_and_excess_logins_get_unavailable(services, state):
    answers, made = await burst(services, state, [(f"u{number}", "guess") for number in range(logins.WAITING_MAX + 1)])
    assert made == logins.WAITING_MAX and answers[-1].code == UNAVAILABLE
