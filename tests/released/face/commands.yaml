approve:
  --by: [text, EFFECTLOG_APPROVE_BY]
  --json: [flag, optional, EFFECTLOG_APPROVE_JSON]
  --question: [text, optional, EFFECTLOG_APPROVE_QUESTION]
  --store: [text, EFFECTLOG_STORE]
  arguments: (run_id, effect_key)
ask:
  --before: [text, optional, EFFECTLOG_ASK_BEFORE]
  --destination: [text, optional, EFFECTLOG_ASK_DESTINATION]
  --effect: [text, EFFECTLOG_ASK_EFFECT]
  --json: [flag, optional, EFFECTLOG_ASK_JSON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (module)
backup:
  --json: [flag, optional, EFFECTLOG_BACKUP_JSON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (file)
cancel:
  --by: [text, optional, default cancel, EFFECTLOG_CANCEL_BY]
  --correlation: [text, optional, EFFECTLOG_CANCEL_CORRELATION]
  --error: [text, optional, EFFECTLOG_CANCEL_ERROR]
  --force: [flag, optional, EFFECTLOG_CANCEL_FORCE]
  --json: [flag, optional, EFFECTLOG_CANCEL_JSON]
  --key: [text, optional, EFFECTLOG_CANCEL_KEY]
  --message: [text, optional, EFFECTLOG_CANCEL_MESSAGE]
  --parent: [text, optional, EFFECTLOG_CANCEL_PARENT]
  --since: [text, optional, EFFECTLOG_CANCEL_SINCE]
  --state: [pending, running, waiting, succeeded, failed, cancelled, held, optional, EFFECTLOG_CANCEL_STATE]
  --store: [text, EFFECTLOG_STORE]
  --task: [text, optional, EFFECTLOG_CANCEL_TASK]
  --tree: [flag, optional, EFFECTLOG_CANCEL_TREE]
  --undo: [flag, optional, EFFECTLOG_CANCEL_UNDO]
  --until: [text, optional, EFFECTLOG_CANCEL_UNTIL]
  arguments: (*run_ids)
check-store:
  --json: [flag, optional, EFFECTLOG_CHECK_STORE_JSON]
  --store: [text, optional, EFFECTLOG_STORE]
  arguments: (url=...)
demo:
  --json: [flag, optional, EFFECTLOG_DEMO_JSON]
doctor:
  --json: [flag, optional, EFFECTLOG_DOCTOR_JSON]
  --module: [text, optional, repeatable, EFFECTLOG_DOCTOR_MODULE]
  --retired: [text, optional, repeatable, EFFECTLOG_DOCTOR_RETIRED]
  --since: [text, optional, default 7d, EFFECTLOG_DOCTOR_SINCE]
  --store: [text, EFFECTLOG_STORE]
doubts:
  --after: [text, optional, EFFECTLOG_DOUBTS_AFTER]
  --before: [text, optional, EFFECTLOG_DOUBTS_BEFORE]
  --destination: [text, optional, EFFECTLOG_DOUBTS_DESTINATION]
  --effect: [text, optional, EFFECTLOG_DOUBTS_EFFECT]
  --json: [flag, optional, EFFECTLOG_DOUBTS_JSON]
  --limit: [integer, optional, default 100, EFFECTLOG_DOUBTS_LIMIT]
  --module: [text, optional, repeatable, EFFECTLOG_DOUBTS_MODULE]
  --store: [text, EFFECTLOG_STORE]
emit:
  --json: [flag, optional, EFFECTLOG_EMIT_JSON]
  --key: [text, optional, EFFECTLOG_EMIT_KEY]
  --store: [text, EFFECTLOG_STORE]
  arguments: (event, payload)
enqueue:
  --json: [flag, optional, EFFECTLOG_ENQUEUE_JSON]
  --key: [text, optional, EFFECTLOG_ENQUEUE_KEY]
  --store: [text, EFFECTLOG_STORE]
  arguments: (task, arguments=...)
limits:
  --json: [flag, optional, EFFECTLOG_LIMITS_JSON]
  --store: [text, EFFECTLOG_STORE]
migrate:
  --json: [flag, optional, EFFECTLOG_MIGRATE_JSON]
  --store: [text, EFFECTLOG_STORE]
pause:
  --json: [flag, optional, EFFECTLOG_PAUSE_JSON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (task)
purge:
  --json: [flag, optional, EFFECTLOG_PURGE_JSON]
  --older-than: [text, EFFECTLOG_PURGE_OLDER_THAN]
  --state: [succeeded, failed, cancelled, optional, EFFECTLOG_PURGE_STATE]
  --store: [text, EFFECTLOG_STORE]
  --yes: [flag, optional, EFFECTLOG_PURGE_YES]
questions:
  --after: [text, optional, EFFECTLOG_QUESTIONS_AFTER]
  --json: [flag, optional, EFFECTLOG_QUESTIONS_JSON]
  --limit: [integer, optional, default 100, EFFECTLOG_QUESTIONS_LIMIT]
  --store: [text, EFFECTLOG_STORE]
reconcile:
  --any-status: [flag, optional, EFFECTLOG_RECONCILE_ANY_STATUS]
  --apply: [text, optional, EFFECTLOG_RECONCILE_APPLY]
  --by: [text, EFFECTLOG_RECONCILE_BY]
  --checked: [text, optional, repeatable, EFFECTLOG_RECONCILE_CHECKED]
  --complete-from: [text, optional, EFFECTLOG_RECONCILE_COMPLETE_FROM]
  --complete-until: [text, optional, EFFECTLOG_RECONCILE_COMPLETE_UNTIL]
  --csv: [text, repeatable, EFFECTLOG_RECONCILE_CSV]
  --date-order: [dmy, mdy, ymd, optional, EFFECTLOG_RECONCILE_DATE_ORDER]
  --decimal-mark: [., ',', optional, EFFECTLOG_RECONCILE_DECIMAL_MARK]
  --destination: [text, optional, EFFECTLOG_RECONCILE_DESTINATION]
  --effect: [text, optional, EFFECTLOG_RECONCILE_EFFECT]
  --encoding: [text, optional, EFFECTLOG_RECONCILE_ENCODING]
  --id-column: [text, EFFECTLOG_RECONCILE_ID_COLUMN]
  --json: [flag, optional, EFFECTLOG_RECONCILE_JSON]
  --match: [text, optional, repeatable, EFFECTLOG_RECONCILE_MATCH]
  --step: [text, optional, repeatable, EFFECTLOG_RECONCILE_STEP]
  --store: [text, EFFECTLOG_STORE]
  --value-column: [text, optional, EFFECTLOG_RECONCILE_VALUE_COLUMN]
  --value-type: [text, integer, decimal, float, optional, EFFECTLOG_RECONCILE_VALUE_TYPE]
  --where: [text, optional, repeatable, EFFECTLOG_RECONCILE_WHERE]
reject:
  --by: [text, EFFECTLOG_REJECT_BY]
  --json: [flag, optional, EFFECTLOG_REJECT_JSON]
  --question: [text, optional, EFFECTLOG_REJECT_QUESTION]
  --reason: [text, optional, EFFECTLOG_REJECT_REASON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (run_id, effect_key)
resolve:
  --applied: [text, optional, EFFECTLOG_RESOLVE_APPLIED]
  --by: [text, EFFECTLOG_RESOLVE_BY]
  --evidence: [text, optional, EFFECTLOG_RESOLVE_EVIDENCE]
  --if-requests: [integer, optional, EFFECTLOG_RESOLVE_IF_REQUESTS]
  --json: [flag, optional, EFFECTLOG_RESOLVE_JSON]
  --module: [text, optional, repeatable, EFFECTLOG_RESOLVE_MODULE]
  --new-operation: [flag, optional, EFFECTLOG_RESOLVE_NEW_OPERATION]
  --not-applied: [flag, optional, EFFECTLOG_RESOLVE_NOT_APPLIED]
  --store: [text, EFFECTLOG_STORE]
  arguments: (run_id, effect_key)
resume:
  --json: [flag, optional, EFFECTLOG_RESUME_JSON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (task)
retry:
  --correlation: [text, optional, EFFECTLOG_RETRY_CORRELATION]
  --error: [text, optional, EFFECTLOG_RETRY_ERROR]
  --force: [flag, optional, EFFECTLOG_RETRY_FORCE]
  --json: [flag, optional, EFFECTLOG_RETRY_JSON]
  --key: [text, optional, EFFECTLOG_RETRY_KEY]
  --message: [text, optional, EFFECTLOG_RETRY_MESSAGE]
  --parent: [text, optional, EFFECTLOG_RETRY_PARENT]
  --since: [text, optional, EFFECTLOG_RETRY_SINCE]
  --state: [pending, running, waiting, succeeded, failed, cancelled, held, optional, EFFECTLOG_RETRY_STATE]
  --store: [text, EFFECTLOG_STORE]
  --task: [text, optional, EFFECTLOG_RETRY_TASK]
  --until: [text, optional, EFFECTLOG_RETRY_UNTIL]
  arguments: (*run_ids)
runs:
  --before: [text, optional, EFFECTLOG_RUNS_BEFORE]
  --correlation: [text, optional, EFFECTLOG_RUNS_CORRELATION]
  --error: [text, optional, EFFECTLOG_RUNS_ERROR]
  --json: [flag, optional, EFFECTLOG_RUNS_JSON]
  --key: [text, optional, EFFECTLOG_RUNS_KEY]
  --limit: [integer, optional, default 100, EFFECTLOG_RUNS_LIMIT]
  --message: [text, optional, EFFECTLOG_RUNS_MESSAGE]
  --parent: [text, optional, EFFECTLOG_RUNS_PARENT]
  --since: [text, optional, EFFECTLOG_RUNS_SINCE]
  --state: [pending, running, waiting, succeeded, failed, cancelled, held, optional, EFFECTLOG_RUNS_STATE]
  --store: [text, EFFECTLOG_STORE]
  --task: [text, optional, EFFECTLOG_RUNS_TASK]
  --until: [text, optional, EFFECTLOG_RUNS_UNTIL]
  --watch: [flag, optional, EFFECTLOG_RUNS_WATCH]
schedules:
  --json: [flag, optional, EFFECTLOG_SCHEDULES_JSON]
  --store: [text, EFFECTLOG_STORE]
send:
  --by: [text, EFFECTLOG_SEND_BY]
  --evidence: [text, optional, EFFECTLOG_SEND_EVIDENCE]
  --json: [flag, optional, EFFECTLOG_SEND_JSON]
  --store: [text, EFFECTLOG_STORE]
  arguments: (run_id, key, value)
show:
  --all: [flag, optional, EFFECTLOG_SHOW_ALL]
  --json: [flag, optional, EFFECTLOG_SHOW_JSON]
  --module: [text, optional, repeatable, EFFECTLOG_SHOW_MODULE]
  --store: [text, EFFECTLOG_STORE]
  --tree: [flag, optional, EFFECTLOG_SHOW_TREE]
  --watch: [flag, optional, EFFECTLOG_SHOW_WATCH]
  arguments: (run_id)
ui:
  --json: [flag, optional, EFFECTLOG_UI_JSON]
  --port: [integer, optional, default 8787, EFFECTLOG_UI_PORT]
  --read-only: [flag, optional, EFFECTLOG_UI_READ_ONLY]
  --store: [text, EFFECTLOG_STORE]
  --values: [flag, optional, EFFECTLOG_UI_VALUES]
undo:
  --by: [text, EFFECTLOG_UNDO_BY]
  --correlation: [text, optional, EFFECTLOG_UNDO_CORRELATION]
  --error: [text, optional, EFFECTLOG_UNDO_ERROR]
  --json: [flag, optional, EFFECTLOG_UNDO_JSON]
  --key: [text, optional, EFFECTLOG_UNDO_KEY]
  --message: [text, optional, EFFECTLOG_UNDO_MESSAGE]
  --parent: [text, optional, EFFECTLOG_UNDO_PARENT]
  --since: [text, optional, EFFECTLOG_UNDO_SINCE]
  --state: [pending, running, waiting, succeeded, failed, cancelled, held, optional, EFFECTLOG_UNDO_STATE]
  --store: [text, EFFECTLOG_STORE]
  --task: [text, optional, EFFECTLOG_UNDO_TASK]
  --until: [text, optional, EFFECTLOG_UNDO_UNTIL]
  arguments: (*run_ids)
worker:
  --concurrency: [integer, optional, default 100, EFFECTLOG_WORKER_CONCURRENCY]
  --drain: [number, optional, EFFECTLOG_WORKER_DRAIN]
  --health: [text, optional, EFFECTLOG_WORKER_HEALTH]
  --json: [flag, optional, EFFECTLOG_WORKER_JSON]
  --lease: [number, optional, default 30.0, EFFECTLOG_WORKER_LEASE]
  --log: [text, optional, EFFECTLOG_WORKER_LOG]
  --log-format: [text, json, optional, default text, EFFECTLOG_LOG_FORMAT]
  --log-level: [debug, info, warning, error, optional, default info, EFFECTLOG_LOG_LEVEL]
  --name: [text, optional, EFFECTLOG_WORKER_NAME]
  --retention: [text, optional, EFFECTLOG_WORKER_RETENTION]
  --store: [text, optional, EFFECTLOG_STORE]
  arguments: (*modules)
