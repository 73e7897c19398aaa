"""Tests for the number of password checks that logins cause."""

import asyncio
import threading
from unittest import mock

import pytest
from unit.gateway.state_daemons import served

from food.gateway.proto.errors import LOGIN_FAILED, UNAVAILABLE, EtcdError
from food.gateway.services.auth import logins
from food.shared.security import passwords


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
    loop, is_full = asyncio.get_running_loop(), threading.Event()
    services.logins._hasher.submit(is_full.wait)  # a check that ended at once would make room for another

    def release_once_full():
        if services.logins._waiting < logins.WAITING_MAX:
            loop.call_soon(release_once_full)
        else:
            is_full.set()

    release_once_full()
    answers, made = await burst(services, state, [(f"u{number}", "guess") for number in range(logins.WAITING_MAX + 1)])
    assert made == logins.WAITING_MAX and answers[-1].code == UNAVAILABLE


@served
async def test_every_failed_login_computes_the_same_hashes(services, state):
    """Otherwise its duration would reveal whether the user exists."""

    async def computed(name):
        found = []
        with (
            mock.patch.object(passwords, "_derive_hash", lambda method, *_: found.append(method) or b"x"),
            mock.patch.object(passwords, "_matches_bcrypt", lambda _, stored: found.append(stored[4:6]) or False),
            mock.patch.object(logins, "PENALTY_S", 0),
            pytest.raises(EtcdError) as refused,
        ):
            await services.logins.authenticate({"name": name, "password": "guess"})
        assert refused.value.args == LOGIN_FAILED
        return sorted(found)

    await burst(services, state, [])
    names, kinds = ["nobody", "root", "shared"], {passwords.SCRYPT}
    for kind, stored in (
        (passwords.SCRYPT, passwords.SCRYPT + b"$00$00"),
        (b"10", b"$2a$10$" + b"a" * 53),
        (b"10", b"$2y$10$" + b"b" * 53),
        (b"14", b"$2a$14$" + b"c" * 53),
        (passwords.PBKDF2, passwords.PBKDF2 + b"$00$00"),
    ):
        names.append(f"user{len(names)}")
        kinds.add(kind)
        await state.write("auth", "add_user", [names[-1], stored])
        assert [await computed(name) for name in names] == [sorted(kinds)] * len(names)


@served
async def test_missing_bcrypt_is_logged_and_hidden_from_the_client(services, state):
    await burst(services, state, [])
    await state.write("auth", "add_user", ["imported", b"$2a$04$" + b"a" * 53])
    with (
        mock.patch.object(passwords, "LIBCRYPT", ()),
        mock.patch.object(passwords, "_derive_hash", return_value=b"x") as derive,
        mock.patch.object(logins, "PENALTY_S", 0),
        mock.patch("food.gateway.reports.report") as log,
    ):
        for attempts, name in enumerate(("nobody", "imported"), 1):
            with pytest.raises(EtcdError) as refused:
                await services.logins.authenticate({"name": name, "password": "guess"})
            assert refused.value.args == LOGIN_FAILED and derive.call_count == attempts
    assert ["libxcrypt" in call.args[1] for call in log.call_args_list] == [False, True]


@served
async def test_a_password_that_changes_during_a_login_is_checked_again(services, state):
    await burst(services, state, [])
    check, changes = services.logins._matches, []

    async def check_and_change(*args):
        found = await check(*args)
        if changes:
            await state.write("auth", "set_password", ["root", changes.pop()])
        return found

    services.logins._matches = check_and_change
    changes.append(b"new")
    assert (await burst(services, state, [("root", "right")]))[0][0].args == LOGIN_FAILED
    changes.append(b"newer")
    assert (await burst(services, state, [("root", "newer")]))[0][0]["token"]


@served
async def test_the_cache_of_right_passwords_is_bounded(services, state):
    await burst(services, state, [])
    await state.write("auth", "add_user", ["app", b"its own"])
    with mock.patch.object(logins, "VERIFIED_MAX", 1):
        attempts = ("root", "right"), ("app", "its own"), ("root", "right")
        assert [(await burst(services, state, [attempt]))[1] for attempt in attempts] == [1, 1, 1]


def test_the_decoy_for_an_imported_hash_is_one_that_libcrypt_computes():
    assert not passwords._matches_bcrypt(b"guess", passwords.decoy_for(b"$2a$04$" + b"a" * 53))
