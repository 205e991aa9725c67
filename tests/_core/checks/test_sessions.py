"""Danger: a task's write to a scoped session is lost, or the warning disturbs a correct program."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, select, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session

from effectlog import EffectLog, EffectLogWarning, current_transaction, durable_task, effect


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
def test_an_uncommitted_change_warns(db: Any, recwarn: pytest.WarningsRecorder, how: str) -> None:
    call(LOST[how], db)
    assert warned(recwarn) == [True]


def test_it_warns_once_if_around_discards_the_change(db: Any, recwarn: pytest.WarningsRecorder) -> None:
    call(flush, db, times=2, around=lambda: closing(db))
    db.commit()
    assert (warned(recwarn), db.get(Order, 1).state) == ([True], "new")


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


@pytest.mark.parametrize(("end", "warns"), [("connection", 1), ("flush", 1), ("commit", 0)])
async def test_an_async_session_warns_unless_it_commits(
    log: EffectLog, db: Any, recwarn: pytest.WarningsRecorder, end: str, warns: int
) -> None:
    engine = create_async_engine(db.bind.url.set(drivername="sqlite+aiosqlite"))
    scoped: Any = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    @durable_task(name=uuid.uuid4().hex)
    async def task() -> None:
        (await scoped.get(Order, 1)).state = "paid"
        await getattr(scoped, end)()

    await log.run(task)
    for session in scoped.registry.registry.values():
        await session.close()
    await engine.dispose()
    assert warned(recwarn) == [True] * warns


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
