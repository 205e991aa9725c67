"""The conformance suite checks each named guarantee that effectlog requires of a store.

    report = await check_store(open_my_store)
    report.raise_if_failed()

The suite needs no test framework and can run against a live store. Its runs have random task names, so no
worker claims them. All test data is removed afterwards, except one subscription to an unused event.
"""

from effectlog.testing.conformance.check import GUARANTEES, check_store
from effectlog.testing.conformance.report import Failure, Report, StoreNotConformant

__all__ = ["GUARANTEES", "Failure", "Report", "StoreNotConformant", "check_store"]
