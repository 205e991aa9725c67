"""Danger: 23a7a89, beside today's build or after a rollback, frees a kept key or pays under it."""

from collections import Counter
from contextlib import ExitStack

import pytest
from released.programs.test_once_and_undo import Agency, Build
from support.released_builds import THIRD, environment_of

from effectlog.store import commands as c
from effectlog.store.rows import NewRun


@pytest.mark.slow
@pytest.mark.history
@pytest.mark.gate_runs("sqlite")
def test_the_earlier_build_honours_kept_keys(not_yet_made, tmp_path):
    with ExitStack() as running:
        agency = Agency(not_yet_made, THIRD, tmp_path, running)
        log, engine = agency.log, agency.log._async.run_service.engine

        def emit(*run_ids):
            command = c.CreateRuns(tuple(NewRun(one, "none", b"{}") for one in run_ids), "event:paid", "e")
            return engine.call(engine.commit(command)).result()[0].created

        with agency.earlier.working(), agency.today.working():
            purged, erased = (agency.earlier.enqueue("refund", key) for key in ("purged", "erased"))
            agency.go(purged, erased)
            agency.reach("succeeded", purged, erased)
            emit("first", "second")
            log.get_run("first").cancel()
            agency.today.command("erase", erased, "--yes")
            agency.today.command("purge", "--older-than", "0s", "--keep-keys", "1d")
            assert agency.earlier.enqueue("refund", "purged") == purged
        with agency.today.working():
            agency.reach("failed", replayed := agency.today.enqueue("talk", "today", ["purged"]))

        back = Build(not_yet_made, tmp_path, environment_of(THIRD), running)
        back.command("retry", replayed)
        with back.working():
            talks = [replayed, *(back.enqueue("talk", key, [key]) for key in ("purged", "erased"))]
            agency.reach("failed", *talks)
        errors = [agency.record(one).error.type.rpartition(".")[2] for one in talks]
        assert errors == ["DecodingError", "RunNotFound", "IdempotencyConflict"]
        back.command("purge", "--older-than", "0s")
        assert (back.enqueue("refund", "purged"), emit("third")) == (purged, False)
        log.get_run("second").cancel()
        back.command("purge", "--older-than", "0s")
        assert emit("third"), "its purge frees the key of each run that it deletes, as the changelog says"
        assert set(Counter(agency.lines("ledger")).values()) == {1}
