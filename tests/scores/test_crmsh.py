"""crmsh has no complaint about what food records in the CIB's configuration."""

import shutil
from xml.etree import ElementTree

import pytest
from scores.scheduler import SAVED
from support.cib_file import use_cib_file
from support.marks import only_long

from food.guardian.controllers.clone_record import get_clone, parse_clone, set_clone_record
from food.pacemaker import cli
from food.pacemaker.cib import Cib
from food.pacemaker.schedule_record import ScheduleRecord, read_schedule_records
from food.pacemaker.tools import Instance

RECORD = ScheduleRecord("food", "n2", 1_800_000_000, 26, is_uploaded=True)


@pytest.fixture
def cib_file(tmp_path, monkeypatch):
    path = shutil.copy(SAVED / "2.xml", tmp_path)
    use_cib_file(monkeypatch, path)
    return path


def records(path):
    return read_schedule_records(Cib(ElementTree.parse(path).getroot()), "food")


def store_as_0_10_0_did():
    cli.run("crm_attribute", "--type", "crm_config", "--name", RECORD.property_name, "--update", RECORD.format())


def test_the_backup_record_of_0_10_0_is_read_and_replaced_and_the_advice_deletes_the_new_one(cib_file):
    store_as_0_10_0_did()
    assert records(cib_file) == [RECORD]
    newer = RECORD._replace(made_s=RECORD.made_s + 1)
    newer.store()
    assert records(cib_file) == [newer]
    cli.run("sh", "-c", newer.delete_command)
    assert not records(cib_file)


@only_long
def test_crmsh_knows_the_names_of_all_records(cib_file, tmp_path):
    def warnings():
        output = cli.run("sh", "-c", "crm configure verify 2>&1", accepted=(0, 1), HOME=str(tmp_path))
        return [line for line in output.splitlines() if "WARNING" in line]

    store_as_0_10_0_did()
    assert len(warnings()) == 1
    RECORD.store()
    instance = Instance("food", "n1")
    cli.run(*set_clone_record(instance, "food-clone"))
    assert parse_clone(0, cli.run(*get_clone(instance))) == (True, ("food-clone", True))
    assert not warnings()
