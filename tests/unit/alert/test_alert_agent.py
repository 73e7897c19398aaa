"""Tests the script that starts `food alert`, with fakes of the programs that it runs."""

import os
import signal
import subprocess
import time

import pytest
from support.paths import ROOT

from food.alert import mailer
from food.install import files
from food.pacemaker import mail_alert
from food.shared.host import sessions

AGENT = ROOT / "deploy/alert-agent"
FAKES = {
    "mail": 'echo "$3|$2|$(cat)" | head -1 >>mails',
    "attrd_updater": "cat health",
    "crm_attribute": "echo main",
    "sleep": "",
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    for name, text in FAKES.items():
        install(tmp_path / name, text)
    install(tmp_path / "agent", AGENT.read_text().replace("/run/crm", "."))


def install(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def run_agent(recipient, **options):
    environment = os.environ | options | {"CRM_alert_recipient": recipient}
    return subprocess.run(["./agent"], env=environment, check=False).returncode


def test_each_recipient_gets_the_mails_of_the_agents_mailer(tmp_path):
    install(tmp_path / "food", 'printf "%s\\n" "$@" >>calls')
    assert [run_agent(recipient) for recipient in ("", "a@example.com", "b c")] == [0, 0, 0]
    words = (tmp_path / "calls").read_text().splitlines()
    for _, resource, recipient, command in (words[:4], words[4:]):
        assert command == mail_alert.DEFAULT_MAILER
        assert mailer.send(command, recipient, f"{resource}: $(subject)", "text") == ""
    assert (tmp_path / "mails").read_text() == "a@example.com|food: $(subject)|text\nb c|food: $(subject)|text\n"


def test_the_alerts_options_choose_the_resource_and_the_mailer(tmp_path):
    install(tmp_path / "food", 'printf "%s\\n" "$@" >>calls')
    assert run_agent("ops", food_resource="other", food_mailer='notify "$1"') == 0
    assert (tmp_path / "calls").read_text().splitlines() == ["alert", "other", "ops", 'notify "$1"']


def test_setup_registers_the_path_that_the_installer_writes():
    assert ("deploy/alert-agent", mail_alert.AGENT) in files.installed_paths(files.LOCAL)


@pytest.mark.parametrize(
    ("command", "failure"), [("echo no route >&2; exit 75", "exited with 75"), ("absent", "is not installed")]
)
def test_only_the_log_gets_the_output_of_a_failed_mailer(monkeypatch, command, failure):
    logged = []
    monkeypatch.setattr(mailer.syslog, "syslog", lambda _, line: logged.append(line))
    assert mailer.send(command, "ops", "subject", "text") == failure
    assert "mail failed" in logged[0] and ("no route" in logged[0] or "not found" in logged[0])


def test_a_mailer_that_has_timed_out_delivers_nothing_later(tmp_path, monkeypatch):
    """Like bsd-mailx, this mailer waits for a child that does the delivery."""
    monkeypatch.setattr(mailer, "TIMEOUT_S", 0.05)
    monkeypatch.setattr(mailer.syslog, "syslog", lambda *_: None)
    assert "did not finish" in mailer.send("(/bin/sleep 0.4; touch sent) & wait", "ops", "subject", "text")
    time.sleep(0.6)
    assert not (tmp_path / "sent").exists()


def test_a_hung_mailer_that_this_user_may_not_kill_counts_as_failed(monkeypatch):
    """That is so after `sudo`."""
    started = []

    class RecordedPopen(subprocess.Popen):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            started.append(self)

    def refuse(*_):
        raise PermissionError

    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", RecordedPopen)
        patch.setattr(os, "killpg", refuse)
        patch.setattr(os, "kill", refuse)
        patch.setattr(mailer, "TIMEOUT_S", 0.05)
        patch.setattr(sessions, "EXIT_S_MAX", 0.05)
        patch.setattr(mailer.syslog, "syslog", lambda *_: None)
        failure = mailer.send("exec /bin/sleep 600", "ops", "subject", "text")
    started[0].terminate()
    assert started[0].wait() == -signal.SIGTERM and "did not finish" in failure


def test_each_change_of_health_is_mailed_if_food_is_too_old_or_broken(tmp_path):
    install(tmp_path / "food", "exit 2")
    for health in ("ok", "ok", "warning"):
        (tmp_path / "health").write_text(health)
        assert run_agent("ops") == 1
    assert [line.split("|")[2] for line in (tmp_path / "mails").read_text().splitlines()] == ["ok", "warning"]
    assert "|food: [main] WARNING: " in (tmp_path / "mails").read_text()


def test_the_mail_of_a_broken_food_has_no_second_header_and_no_tilde_escape(tmp_path):
    """Some mailers run a line that begins with ~! as a command, and end the text at a line with only a dot."""
    install(tmp_path / "food", "printf '~!touch ran\\n.\\n'; exit 2")
    install(tmp_path / "crm_attribute", "printf 'gr\\303\\274n\\nBcc: other\\n'")
    install(tmp_path / "mail", 'printf %s "$2" >subject; cat >text')
    (tmp_path / "health").write_text("ok")
    assert run_agent("ops") == 1
    assert (tmp_path / "subject").read_text().startswith("food: [gr??n?Bcc: other] WARNING")
    assert not [line for line in (tmp_path / "text").read_text().splitlines() if line.startswith(("~", "."))]
