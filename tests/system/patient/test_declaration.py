"""What ``retry="patient"`` and ``IDEMPOTENT`` are as values, and where they are refused."""

from __future__ import annotations

import dataclasses
import pickle
from datetime import timedelta

import pytest

from effectlog import ConfigurationError, Destination, Rate, Retry, durable_task, effect
from effectlog.destinations import IDEMPOTENT, by_name


def job(card: str = "") -> None: ...


def test_the_word_is_the_policy_which_lasts_a_day_at_pauses_of_five_minutes():
    retry = durable_task(retry="patient")(job).spec.retry
    assert retry == Retry.patient() != Retry(max_attempts=300)
    pauses = [dataclasses.replace(retry, jitter=0).delay_after(n) for n in range(1, retry.max_attempts)]
    assert (max(pauses), sum(pauses) // 3600) == (300, 24)


def test_the_policy_takes_each_field_of_a_retry_and_stays_patient_in_a_copy():
    fields = {"max_attempts": 9, "max_crashes": 2, "delay": timedelta(seconds=3), "backoff": 1.5}
    fields |= {"max_delay": 60, "jitter": 0, "give_up_on": KeyError}
    retry = Retry.patient(**fields)
    assert dataclasses.astuple(retry) == dataclasses.astuple(Retry(**fields))
    assert pickle.loads(pickle.dumps(retry)) == dataclasses.replace(retry) == retry
    assert repr(retry).startswith("Retry.patient(max_attempts=9, ")


@pytest.mark.parametrize("given", ["Patient", "patience", 300, True, Retry.patient])
def test_a_bad_value_gets_the_right_ones(given):
    with pytest.raises(
        ConfigurationError, match=r"Retry\(max_attempts=5\), or 'caller', 'patient' or Retry.pat"
    ):
        durable_task(retry=given)(job)


def test_a_bad_field_is_refused_with_its_name():
    with pytest.raises(ConfigurationError, match=r"Retry.patient.*attempts.*max_attempts"):
        Retry.patient(attempts=3)
    with pytest.raises(ConfigurationError, match="max_delay=-1"):
        Retry.patient(max_delay=-1)


@pytest.mark.parametrize("given", ["patient", Retry.patient()])
def test_an_effect_refuses_the_policy(given):
    with pytest.raises(ConfigurationError, match="only a task can be patient"):
        effect(key="mail", retry=given)(job)


def test_a_task_with_ignored_arguments_is_sent_to_a_patient_caller():
    with pytest.raises(ConfigurationError, match="Remove retry=, and call this task from a patient one"):
        durable_task(key="job", ignore="card", retry="patient")(job)


def test_the_contract_is_stored_with_the_fields_of_any_other():
    stored = IDEMPOTENT.replace(name="crm", rate=Rate(5, per=1)).to_json()
    assert stored.keys() == Destination("crm").to_json().keys()
    read = Destination.from_json(stored)
    assert (read.deduplicates, read.send_horizon()) == (True, None)
    assert by_name("idempotent") is IDEMPOTENT
