"""Danger: a task's write to a scoped session is lost, or the check disturbs a correct program."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, select, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session

from effectlog import (
    ConfigurationError,
    EffectLog,
    EffectLogWarning,
    RunFailed,
    current_transaction,
    durable_task,
    effect,
)


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(default="new")


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Any]:
    """A scoped session on a database with one order."""
    engine, made = create_engine(f"sqlite:///{tmp_path}/shop.db"), []
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Order())

    def make() -> Session:
        made.append(Session(engine))
        return made[-1]

    factory: Any = make
    yield scoped_session(factory)
    for session in made:
        session.close()
    engine.dispose()


def call(body: Any, db: Any, times: int = 1, store: str = ":memory:", **options: Any) -> None:
    @durable_task(key="{number}", name=uuid.uuid4().hex, retry="caller")
    def task(number: int) -> None:
        body(db)

    with EffectLog(store, **options):
        for number in range(times):
            task(number)


def warned(recwarn: pytest.WarningsRecorder) -> list[bool]:
    ours = [one for one in recwarn if one.category is EffectLogWarning]
    return [one.filename == __file__ and "uncommitted changes" in str(one.message) for one in ours]


def fails() -> Any:
    return pytest.raises((ConfigurationError, RunFailed), match=r"uncommitted changes.*out of the effect")


def pay(db: Any) -> None:
    db.get(Order, 1).state = "paid"


def flush(db: Any) -> None:
    pay(db)
    db.flush()


def in_savepoint(db: Any) -> None:
    with db.begin_nested():
        pay(db)


LOST: dict[str, Any] = {
    "assigned": pay,
    "flushed": flush,
    "in a savepoint": in_savepoint,
    "added": lambda db: db.add(Order()),
    "deleted": lambda db: db.delete(db.get(Order, 1)),
    "after a commit": lambda db: (db.add(Order()), db.commit(), pay(db)),
    "in bulk": lambda db: db.query(Order).update({"state": "paid"}),
    "returning": lambda db: db.execute(update(Order).values(state="paid").returning(Order.id)).all(),
    "by SQL": lambda db: db.execute(text("\n update orders set state = 'paid'")),
}


@pytest.mark.parametrize("how", LOST)
def test_an_uncommitted_change_fails_the_run(db: Any, recwarn: pytest.WarningsRecorder, how: str) -> None:
    with fails():
        call(LOST[how], db)
    assert warned(recwarn) == []


def test_so_does_one_in_a_session_that_is_scoped_by_the_threads_id(db: Any) -> None:
    with fails():
        call(pay, scoped_session(db.session_factory, threading.get_ident))


def test_so_does_one_in_any_session_that_around_discards(db: Any) -> None:
    session = db.session_factory()
    with fails():
        call(flush, session, around=lambda: closing(session))


def test_a_session_that_the_caller_hands_over_and_commits_only_warns_once(
    db: Any, recwarn: pytest.WarningsRecorder
) -> None:
    call(pay, db(), times=2)
    db.commit()
    assert (warned(recwarn), db.get(Order, 1).state) == ([True], "paid")


async def test_an_async_task_shares_its_callers_thread_and_so_its_session(log: EffectLog, db: Any) -> None:
    @durable_task(name=uuid.uuid4().hex)
    async def task() -> None:
        pay(db)

    with pytest.warns(EffectLogWarning, match="uncommitted changes"):
        await log.run(task)
    db.commit()
    assert db.get(Order, 1).state == "paid"


def test_the_run_is_not_undone_and_finishes_once_the_write_has_left_the_effect(db: Any) -> None:
    sent, writes_in = [], "effect"

    @effect(key="refund", name=uuid.uuid4().hex, in_doubt="hold")
    def refund() -> None:
        sent.append("refund")

    @effect(key="charge", name=uuid.uuid4().hex, in_doubt="hold", undo=refund)
    def charge() -> None:
        sent.append("charge")
        if writes_in == "effect":
            pay(db)

    @durable_task(key="order", name=uuid.uuid4().hex, on_failure="undo")
    def task() -> None:
        charge()
        if writes_in == "task":
            pay(db)
            db.commit()

    with EffectLog(":memory:") as log:
        with fails():
            task()
        (run,) = log.sync.list_runs()
        writes_in = "task"
        log.sync.get_run(run.id).retry()
        task()
        assert [one.state for one in log.sync.list_runs()] == ["succeeded"]
    assert (sent, db.get(Order, 1).state) == (["charge"], "paid")


def test_a_senders_run_does_not_end_with_its_effects_record(db: Any) -> None:
    @durable_task(key="order", name=uuid.uuid4().hex)
    @effect(key="charge", name=uuid.uuid4().hex, in_doubt="hold")
    def charge() -> None:
        pay(db)

    with EffectLog(":memory:") as log:
        with fails():
            charge()
        assert [one.state for one in log.sync.list_runs()] == ["failed"]


@pytest.fixture
def flask_db(db: Any) -> Iterator[tuple[Flask, Any]]:
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = db.bind.url
    extension = SQLAlchemy(app)
    with app.app_context():
        yield app, extension.session
        extension.session.remove()
        extension.engine.dispose()


def test_only_a_retry_restarts_a_senders_run_and_the_view_then_saves_its_change(flask_db: Any) -> None:
    (app, session), sent = flask_db, []

    @durable_task(key="order", name=uuid.uuid4().hex, retry="caller")
    @effect(key="charge", name=uuid.uuid4().hex, in_doubt="hold")
    def charge() -> str:
        sent.append("charge")
        pay(session)
        return "paid"

    with EffectLog(":memory:", around=app.app_context) as log:
        for _ in "call", "a queue's repeat":
            with pytest.raises(RunFailed, match=r"(?s)No call restarts it.*effectlog retry") as failed:
                charge()
        log.sync.get_run(failed.value.run_id).retry()
        session.get(Order, 1).state = charge()
    session.commit()
    assert (sent, session.get(Order, 1).state) == (["charge"], "paid")


@pytest.mark.parametrize("how", ["reads", "commits and reads", "rolls back and reads"])
def test_a_correct_task_in_flasks_context_is_quiet(
    flask_db: Any, recwarn: pytest.WarningsRecorder, how: str
) -> None:
    app, session = flask_db
    call(CORRECT[how], session, around=app.app_context)
    assert warned(recwarn) == []


def test_without_a_context_of_its_own_a_task_has_the_session_that_the_view_commits(flask_db: Any) -> None:
    _, session = flask_db
    with pytest.warns(EffectLogWarning, match="uncommitted changes"):
        call(pay, session)
    session.commit()
    assert session.get(Order, 1).state == "paid"


def skip_a_duplicate(db: Any) -> None:
    with suppress(IntegrityError), db.begin_nested():
        db.execute(update(Order).values(state="paid"))
        db.add(Order(id=1))


def on_a_connection(db: Any) -> None:
    with db.bind.begin() as connection:
        db.bind = connection
        flush(db)


def with_autocommit(db: Any) -> None:
    db.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    flush(db)


def with_an_autocommit_engine(db: Any) -> None:
    db.bind = create_engine(db.bind.url, isolation_level="AUTOCOMMIT", pool=db.bind.pool)
    flush(db)


def in_shards(db: Any) -> None:
    with ShardedSession(
        shards={"a": db.bind},
        shard_chooser=lambda *_, **__: "a",
        identity_chooser=lambda *_, **__: ["a"],
        execute_chooser=lambda _: ["a"],
    ) as session:
        pay(session)
        session.commit()


def drop_a_session(db: Any) -> None:
    flush(Session(db.bind))
    gc.collect()
    assert db.bind.pool.checkedout() == 0


CORRECT: dict[str, Any] = {
    "reads": lambda db: db.scalars(select(Order)).all(),
    "commits and reads": lambda db: (pay(db), db.commit(), db.get(Order, 1)),
    "commits the connection": lambda db: (flush(db), db.connection().commit()),
    "rolls back and reads": lambda db: (flush(db), db.rollback(), db.get(Order, 1)),
    "closes": lambda db: (flush(db), db.close()),
    "assigns the same value": lambda db: setattr(db.get(Order, 1), "state", "new"),
    "updates no row": lambda db: db.query(Order).filter_by(id=2).update({"state": "paid"}),
    "skips a duplicate": skip_a_duplicate,
    "on a connection": on_a_connection,
    "autocommit": with_autocommit,
    "autocommit engine": with_an_autocommit_engine,
    "in shards": in_shards,
    "drops a session": drop_a_session,
}


@pytest.mark.parametrize("how", CORRECT)
def test_a_correct_task_is_quiet(db: Any, recwarn: pytest.WarningsRecorder, how: str) -> None:
    call(CORRECT[how], db)
    assert warned(recwarn) == []


def test_around_may_commit(db: Any, recwarn: pytest.WarningsRecorder) -> None:
    @contextmanager
    def committing() -> Iterator[None]:
        yield
        db.commit()
        db.get(Order, 1)

    call(pay, db, around=committing)
    assert (warned(recwarn), db.get(Order, 1).state) == ([], "paid")


def test_a_sender_may_read_while_its_caller_has_changes(db: Any, recwarn: pytest.WarningsRecorder) -> None:
    flush(db)
    call(CORRECT["reads"], db)
    db.commit()
    assert (warned(recwarn), db.get(Order, 1).state) == ([], "paid")


def test_a_task_that_raises_is_quiet(db: Any, recwarn: pytest.WarningsRecorder) -> None:
    with pytest.raises(ZeroDivisionError):
        call(lambda db: (pay(db), 1 / 0), db)
    assert warned(recwarn) == []


def test_a_transactional_effect_is_quiet(db: Any, recwarn: pytest.WarningsRecorder) -> None:
    @effect(key="book", transactional=True, name=uuid.uuid4().hex)
    def book(number: int) -> None:
        current_transaction().execute("UPDATE orders SET state = 'paid' WHERE id = ?", [number])

    call(lambda db: book(db.get(Order, 1).id), db, store=db.bind.url.database)
    assert (warned(recwarn), db.get(Order, 1).state) == ([], "paid")


@pytest.mark.parametrize("end", ["connection", "flush", "commit"])
async def test_an_async_session_fails_the_run_unless_it_commits(
    log: EffectLog, db: Any, recwarn: pytest.WarningsRecorder, end: str
) -> None:
    engine = create_async_engine(db.bind.url.set(drivername="sqlite+aiosqlite"))
    scoped: Any = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    @durable_task(name=uuid.uuid4().hex)
    async def task() -> None:
        (await scoped.get(Order, 1)).state = "paid"
        await getattr(scoped, end)()

    with nullcontext() if end == "commit" else fails():
        await log.run(task)
    for session in scoped.registry.registry.values():
        await session.close()
    await engine.dispose()
    assert warned(recwarn) == []


LATE_IMPORT = """
from effectlog import EffectLog, durable_task

@durable_task(key="one")
def task():
    global session
    from sqlalchemy import create_engine, orm, text
    session = orm.Session(create_engine("sqlite://"))
    session.execute(text("CREATE TABLE orders (id)"))
    session.execute(text("INSERT INTO orders VALUES (1)"))

with EffectLog(":memory:"):
    task()
"""


def test_it_warns_if_the_task_is_the_first_to_import_sqlalchemy() -> None:
    done = subprocess.run([sys.executable, "-c", LATE_IMPORT], capture_output=True, text=True, check=True)
    assert "uncommitted changes" in done.stderr


FIRST_CALL = """
import threading
from sqlalchemy import event, orm
from effectlog import durable_task

@durable_task(key="one")
def task(): ...

@event.listens_for(orm.Session, "after_commit")
def meanwhile(session):
    thread = threading.Thread(target=task)
    thread.start()
    thread.join()

orm.Session().commit()
"""


def test_the_first_call_leaves_another_threads_commit_alone(tmp_path: Path) -> None:
    store = {"EFFECTLOG_STORE": str(tmp_path / "runs.db")}
    done = subprocess.run(
        [sys.executable, "-c", FIRST_CALL],
        env=os.environ | store,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
