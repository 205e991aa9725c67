"""The backend for ``django.tasks``, and for its backport ``django_tasks``."""

from importlib import import_module
from typing import Any

import django
from django.conf import settings
from django.utils.timezone import now

from effectlog import current_attempt, durable_task
from effectlog._base.error_info import describe
from effectlog._base.model import WORKER_LOST, ErrorInfo, RunRecord
from effectlog._base.validation import is_storable
from effectlog.django.project import enqueue, get_log

_BACKPORT = django.VERSION < (6,) or "django_tasks" in settings.INSTALLED_APPS
_base, _backends, _signals, _errors = (
    import_module(f"{'django_tasks' if _BACKPORT else 'django.tasks'}.{name}")
    for name in ("base", "backends.base", "signals", "exceptions")
)
_STATUS = {"running": "RUNNING", "succeeded": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}
_declared: dict[str, tuple[Any, Any]] = {}


class TaskBackend(_backends.BaseTaskBackend):  # type: ignore[misc,name-defined]
    """Executes each task as a durable task. ``OPTIONS`` are passed to ``durable_task``."""

    supports_defer = supports_async_task = supports_get_result = True

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)  # Django calls this for each declaration, so a worker learns of the task.
        if (path := task.module_path) not in _declared:
            _declared[path] = task, durable_task(name=path, **self.options)(_execute)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        at = task.run_after and task.run_after.astimezone()  # Without USE_TZ, it is in local time.
        call = _base.normalize_json({"args": args, "kwargs": kwargs})
        key = enqueue(_declared[task.module_path][1].with_options(at=at), **call)
        _signals.task_enqueued.send(TaskBackend, task_result=(result := _result(task, key, call)))
        return result

    def get_result(self, result_id: str) -> Any:
        for run in get_log().sync.list_runs(idempotency_key=result_id) if is_storable(result_id) else ():
            if run.task in _declared:
                return _result(_declared[run.task][0], result_id, run.args, run)
        raise _errors.TaskResultDoesNotExist(result_id)


def _execute(args: list[Any], kwargs: dict[str, Any]) -> Any:
    run = get_log().sync.get_run(current_attempt().run_id).record()
    result = _result(_declared[run.task][0], run.idempotency_key, run.args, run)
    _signals.task_started.send(TaskBackend, task_result=result)
    context = [_base.TaskContext(task_result=result)] if result.task.takes_context else []
    try:
        value = _base.normalize_json(result.task.call(*context, *args, **kwargs))
    except Exception as error:
        result.errors.append(_error(describe(error)))
        _signals.task_finished.send(TaskBackend, task_result=_set(result, "FAILED", None, now()))
        raise
    _signals.task_finished.send(TaskBackend, task_result=_set(result, "SUCCESSFUL", value, now()))
    return value


def _result(task: Any, key: str | None, call: Any, run: RunRecord | None = None) -> Any:
    attempts = run.attempts if run else ()
    result = _base.TaskResult(
        task=task, id=key, backend=task.backend, status=_base.TaskResultStatus.READY, **call,
        enqueued_at=run.created_at if run else now(), finished_at=None,
        started_at=attempts[0].started_at if attempts else None,
        last_attempted_at=attempts[-1].started_at if attempts else None,
        errors=[_error(a.error) for a in attempts if a.error], worker_ids=[a.worker for a in attempts],
    )  # fmt: skip
    return _set(result, _STATUS.get(run.state, "READY"), run.result, run.finished_at) if run else result


def _set(result: Any, status: str, value: Any, at: Any) -> Any:
    for field in ("status", _base.TaskResultStatus(status)), ("_return_value", value), ("finished_at", at):
        object.__setattr__(result, *field)  # The class is frozen, and Django's backends do the same.
    return result


def _error(error: ErrorInfo) -> Any:
    path = error.type.replace(WORKER_LOST, "effectlog.LeaseLost")  # Django needs an importable class.
    path = path if "." in path else f"builtins.{path}"
    return _base.TaskError(exception_class_path=path, traceback=error.traceback or error.message)
