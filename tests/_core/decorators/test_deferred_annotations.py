"""Danger: a bare function may name anything in its annotations, and the decorated one raises NameError.

This module has no ``from __future__ import annotations``, which would make each annotation a string.
"""

import inspect
from annotationlib import Format
from dataclasses import dataclass
from typing import TYPE_CHECKING, get_type_hints

import pytest

from effectlog import Applied, ConfigurationError, NotApplied, durable_task, effect
from effectlog.codec import return_annotation

if TYPE_CHECKING:
    from crm import Customer

type Tree = Receipt | list[Tree] | dict[str, Tree]
type Known = list[Customer | Receipt]

sent: list[object] = []


def find(customer: Customer) -> Applied | NotApplied:
    return NotApplied()


def is_large(customer: Customer) -> bool:
    return False


@effect(key="refund")
def refund(customer: Customer, result: Receipt) -> None: ...


@effect(key="charge", in_doubt=find, undo=refund, approval="Charge {customer}?", approval_if=is_large)
def charge(customer: Customer) -> Receipt:
    sent.append(customer)
    return Receipt(customer)


@durable_task(key="pay:{customer}")
def pay(customer: Customer) -> Receipt:
    return charge(customer)


@durable_task(key="nest:{customer}")
def nest(customer: Customer) -> Tree:
    return {"paid": [charge(customer)]}


@durable_task(key="collect:{customer}")
def collect(customer: Customer) -> Known:
    return [charge(customer)]


@durable_task(key="echo:{customer}")
def echo[T](customer: T) -> Customer:
    return charge(customer).customer


@dataclass
class Receipt:
    customer: str


@pytest.mark.parametrize(
    ("task", "result"),
    [(pay, Receipt("ann")), (nest, {"paid": [Receipt("ann")]}), (collect, [Receipt("ann")]), (echo, "ann")],
    ids=["a later class", "an alias that names itself", "an alias with an unknown name", "an unknown name"],
)
def test_a_task_runs_and_its_repeat_sends_nothing(effect_log, task, result):
    sent.clear()
    assert [task("ann"), task("ann")] == [result, result]
    assert sent == ["ann"]


def test_an_unknown_name_of_a_parameter_leaves_the_results_type_known():
    assert return_annotation(charge) is Receipt


def test_a_framework_reads_the_annotations_of_the_function():
    hints = get_type_hints(charge, format=Format.FORWARDREF)
    assert (hints["customer"].__forward_arg__, hints["return"]) == ("Customer", Receipt)
    assert inspect.signature(pay, annotation_format=Format.STRING).return_annotation == "Receipt"
    assert [one.__name__ for one in echo.__type_params__] == ["T"]


def test_a_decorator_without_its_key_still_suggests_one():
    with pytest.raises(ConfigurationError, match=r'key="mail:\{customer\}"'):

        @effect
        def mail(customer: Customer) -> None: ...
