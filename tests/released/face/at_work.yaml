commands:
  approve:
    object: [answer, effect, run, state]
    status: 0
  ask:
    object: [asked, effects, skipped]
    status: 0
  backup:
    object: [file]
    status: 0
  cancel:
    object: [done, refused]
    status: 0
  check-store:
    object: [failed, passed, skipped, store]
    status: 0
  demo:
    list: [as_promised, counts.attempts, counts.effects, counts.requests, moments.at, moments.what, moments.who,
      promised.attempts, promised.effects, promised.requests, title]
    status: 0
  doctor:
    object: [aftermath, clock.clock, clock.wall, copies, dead_in_doubt, dead_letters.released.face.shop.fail, dead_undone,
      doubts, failing, held, oldest_doubt_at, paused, paused_destinations, pending, problems, questions, remarks,
      ring, schedules_ahead, states.failed, states.held, states.succeeded, states.waiting, store.bytes, store.sqlite,
      store.store, store.waiting.doubt, store.waiting.rate, store.waiting.signal, store.wal_bytes, store.wal_reset_bug,
      stuck, unreadable, unserved_queues, unserved_schedules, unserved_waits, workers.alive, workers.claimed_at,
      workers.concurrency, workers.cut_off, workers.host, workers.limits.released.face.shop.yearly, workers.name,
      workers.order.patient, workers.order.per_key, workers.order.priority, workers.order.queue, workers.order.queues,
      workers.pid, workers.reported_at, workers.silent, workers.tasks]
    status: 1
  doubts:
    list: [account, choices.answer, choices.because, choices.means, choices.safe, choices.safe_until, correlation_id,
      effect.attempt, effect.destination, effect.error.message, effect.error.traceback, effect.error.type, effect.evidence,
      effect.final, effect.finished_at, effect.followed_by, effect.in_doubt, effect.key, effect.name, effect.operation_id,
      effect.requests, effect.resolved_by, effect.result, effect.started_at, effect.state, first_request, how_to_ask,
      idempotency_key, look_error, may_be_alive, next_look, place, policy, repeat, run_id, source, state, task,
      unanswered]
    status: 0
  emit:
    list: [args.order, attempts, correlation_id, created_at, dead_letter, due_at, effects, error, finished_at, id,
      idempotency_key, marks, parent_id, questions, result, state, task, waiting]
    status: 0
  enqueue:
    object: [args.order, attempts, correlation_id, created_at, dead_letter, due_at, effects, error, finished_at,
      id, idempotency_key, marks, parent_id, questions, result, state, task, waiting]
    status: 0
  erase:
    object: [erased, left, missing, preview, residue, skipped]
    status: 0
  limits:
    list: [burst, down_since, free_at, name, paused_by, paused_until, per_second, queue_until]
    status: 0
  migrate:
    object: [migrated, store]
    status: 0
  pause:
    object: [paused, task]
    status: 0
  pause --destination:
    object: [destination, paused, paused_by]
    status: 0
  purge:
    object: [purged]
    status: 0
  questions:
    list: [answer, answered_at, asked_at, by, destination, effect, effect_key, expires_at, id, missed, not_shown,
      number, open, parts, place, reason, run_id, text]
    status: 0
  reconcile:
    object: [applied, left.because, left.effect, left.run, not_applied, plan, recorded, understood, unknown, warnings]
    status: 0
  reject:
    object: [answer, effect, run, state]
    status: 0
  resolve:
    object: [applied, effect, run, state]
    status: 0
  resolve, not in doubt:
    status: 1
  resume:
    object: [paused, task]
    status: 0
  resume --destination:
    object: [destination, paused]
    status: 0
  retry:
    object: [done, refused]
    status: 0
  runs:
    list: [args.order, attempts.ended_at, attempts.error.message, attempts.error.traceback, attempts.error.type,
      attempts.number, attempts.outcome, attempts.started_at, attempts.worker, correlation_id, created_at, dead_letter,
      due_at, effects.attempt, effects.destination, effects.error.message, effects.error.traceback, effects.error.type,
      effects.evidence, effects.final, effects.finished_at, effects.followed_by, effects.in_doubt, effects.key,
      effects.name, effects.operation_id, effects.requests, effects.resolved_by, effects.result, effects.started_at,
      effects.state, error.message, error.traceback, error.type, finished_at, id, idempotency_key, marks.at, marks.by,
      marks.evidence, marks.key, marks.kind, marks.value, parent_id, questions.answer, questions.answered_at, questions.asked_at,
      questions.by, questions.destination, questions.effect, questions.effect_key, questions.expires_at, questions.id,
      questions.missed, questions.not_shown, questions.number, questions.open, questions.parts, questions.place,
      questions.reason, questions.run_id, questions.text, result, state, task, waiting.key, waiting.kind, waiting.run_ids,
      waiting.since, waiting.until]
    status: 0
  runs, no such option:
    status: 2
  runs, no such state:
    status: 2
  schedules:
    list: [expression, last_at, last_run, last_state, missed, next_at, overlap, paused, skipped, task, timezone]
    status: 0
  send:
    object: [run, signal, state]
    status: 0
  show:
    object: [args.order, attempts.ended_at, attempts.error.message, attempts.error.traceback, attempts.error.type,
      attempts.number, attempts.outcome, attempts.started_at, attempts.worker, correlation_id, created_at, dead_letter,
      due_at, effects.attempt, effects.destination, effects.error.message, effects.error.traceback, effects.error.type,
      effects.evidence, effects.final, effects.finished_at, effects.followed_by, effects.in_doubt, effects.key,
      effects.name, effects.operation_id, effects.requests, effects.resolved_by, effects.result, effects.started_at,
      effects.state, error.message, error.traceback, error.type, finished_at, id, idempotency_key, marks, parent_id,
      questions, result, state, task, waiting]
    status: 0
  show --tree:
    list: [correlation_id, created_at, dead_letter, due_at, error, finished_at, id, idempotency_key, parent_id,
      state, task, waiting]
    status: 0
  show, no such run:
    status: 1
  ui:
    object: [url]
    status after SIGTERM: 0
  undo:
    object: [done, refused]
    status: 0
  worker:
    object: [store, tasks, worker]
    status after SIGTERM: 0
fields of log records: [attempt, effect_key, run_id, task]
health door:
  /live: 200
  /other: 404
  /ready: 200
log lines: [attempt, code, correlation_id, effect_key, exception, idempotency_key, level, logger, message, run,
  span_id, task, time, trace_id]
metrics:
  effectlog.attempt.duration in s: [effectlog.outcome, effectlog.task]
  effectlog.attempts in {attempt}: [effectlog.outcome, effectlog.task]
  effectlog.commit.batch_size in {command}: [effectlog.store]
  effectlog.commit.duration in s: [effectlog.store]
  effectlog.dead_letters in {run}: [effectlog.task]
  effectlog.destinations.paused in {pause}: [effectlog.destination, effectlog.reason, effectlog.store]
  effectlog.doubt.oldest_age in s: [effectlog.store]
  effectlog.doubts.undecided in {effect}: [effectlog.store]
  effectlog.due.oldest_age in s: [effectlog.store, effectlog.task]
  effectlog.effects.completed in {effect}: [effectlog.destination, effectlog.effect]
  effectlog.holds in {run}: [effectlog.task]
  effectlog.lease.losses in {attempt}: [effectlog.task]
  effectlog.question.oldest_age in s: [effectlog.store]
  effectlog.questions.open in {question}: [effectlog.store]
  effectlog.queue.wait in s: [effectlog.task]
  effectlog.replays in {replay}: [effectlog.effect]
  effectlog.request.duration in s: [effectlog.destination, effectlog.effect, effectlog.outcome]
  effectlog.requests in {request}: [effectlog.destination, effectlog.effect]
  effectlog.resends in {request}: [effectlog.destination, effectlog.effect]
  effectlog.runs in {run}: [effectlog.run.state, effectlog.store]
  effectlog.runs.failed in {run}: [effectlog.store, effectlog.task]
  effectlog.runs.failing in {run}: [effectlog.store, effectlog.task]
  effectlog.runs.waiting in {run}: [effectlog.store, effectlog.wait.kind]
  effectlog.takeover.duration in s: [effectlog.outcome, effectlog.task]
  effectlog.takeovers in {takeover}: [effectlog.reason, effectlog.task]
  messaging.process.duration in s: [error.type, messaging.destination.name, messaging.operation.name, messaging.system]
metrics page:
  counter effectlog_attempts: [outcome, task]
  counter effectlog_dead_letters: [task]
  counter effectlog_effects_completed: [destination, effect]
  counter effectlog_holds: [task]
  counter effectlog_lease_losses: [task]
  counter effectlog_replays: [destination, effect]
  counter effectlog_requests: [destination, effect]
  counter effectlog_resends: [destination, effect]
  counter effectlog_takeovers: [reason, task]
  gauge effectlog_destinations_paused: [destination, reason]
  gauge effectlog_doubt_oldest_age_seconds: []
  gauge effectlog_doubts_undecided: []
  gauge effectlog_due_oldest_age_seconds: [task]
  gauge effectlog_question_oldest_age_seconds: []
  gauge effectlog_questions_open: []
  gauge effectlog_runs: [state]
  gauge effectlog_runs_failed: [task]
  gauge effectlog_runs_failing: [task]
  gauge effectlog_runs_waiting: [kind]
  gauge effectlog_worker_ready: []
  histogram effectlog_attempt_duration_seconds: [outcome, task]
  histogram effectlog_commit_batch_size: []
  histogram effectlog_commit_duration_seconds: []
  histogram effectlog_queue_wait_seconds: [task]
  histogram effectlog_request_duration_seconds: [destination, effect, outcome]
page:
  /: [GET, HEAD, status 200]
  /cancel: [GET, HEAD, POST]
  /doubts: [GET, HEAD, status 200]
  /limits: [GET, HEAD, status 200]
  /limits/pause: [GET, HEAD, POST]
  /limits/resume: [GET, HEAD, POST]
  /retry: [GET, HEAD, POST]
  /runs: [GET, HEAD, status 200]
  /runs/unknown: 404
  /runs/{run_id}: [GET, HEAD, status 200]
  /runs/{run_id}/cancel: [GET, HEAD, POST]
  /runs/{run_id}/erase: [GET, HEAD, POST]
  /runs/{run_id}/questions/{question_id}: [GET, HEAD, POST]
  /runs/{run_id}/resolve: [GET, HEAD, POST]
  /runs/{run_id}/retry: [GET, HEAD, POST]
  /schedules: [GET, HEAD, status 200]
  /schedules/pause/{task:path}: [GET, HEAD, POST]
  /schedules/resume/{task:path}: [GET, HEAD, POST]
  /workers: [GET, HEAD, status 200]
  not logged in: 401
  the printed address: 303
spans:
  client span effect: [code.function.name, effectlog.attempt, effectlog.destination, effectlog.effect, effectlog.effect.key,
    effectlog.fence, effectlog.in_doubt, effectlog.operation_id, effectlog.outcome, effectlog.policy, effectlog.replayed,
    effectlog.request, effectlog.run.id, effectlog.task, error.type, service.peer.name]
  client span effect, event exception: [exception.message, exception.stacktrace, exception.type]
  consumer span attempt: [code.function.name, effectlog.attempt, effectlog.fence, effectlog.outcome, effectlog.parent.run.id,
    effectlog.replays, effectlog.run.id, effectlog.run.state, effectlog.task, error.type, messaging.client.id, messaging.destination.name,
    messaging.message.id, messaging.operation.name, messaging.operation.type, messaging.system]
  consumer span attempt, event exception: [exception.message, exception.stacktrace, exception.type]
  consumer span attempt, event expired: [effectlog.attempt, effectlog.reason]
  consumer span attempt, event held: [effectlog.effect.key, effectlog.reason]
  consumer span attempt, event looked up: [effectlog.effect, effectlog.effect.key, effectlog.operation_id, effectlog.outcome]
  consumer span attempt, event replayed: [effectlog.effect, effectlog.effect.key, effectlog.operation_id, effectlog.replayed]
  consumer span attempt, event resent: [effectlog.effect, effectlog.effect.key, effectlog.operation_id]
  consumer span attempt, event resolved: [effectlog.effect, effectlog.effect.key, effectlog.operation_id, effectlog.outcome]
  consumer span attempt, event waited: [effectlog.attempt, effectlog.wait.duration]
  consumer span attempt, event waits: [effectlog.wait.key, effectlog.wait.kind]
  consumer span attempt, link: [effectlog.attempt, effectlog.link, effectlog.outcome]
  internal span resolve: [effectlog.effect, effectlog.effect.key, effectlog.operation_id, effectlog.outcome, effectlog.run.id,
    effectlog.task]
  internal span resolve, link: [effectlog.attempt, effectlog.link, effectlog.outcome]
  producer span emit: [effectlog.event, effectlog.run.created, effectlog.run.id, messaging.destination.name, messaging.message.id,
    messaging.operation.name, messaging.operation.type, messaging.system]
  producer span enqueue: [effectlog.parent.run.id, effectlog.run.created, effectlog.run.id, effectlog.task, messaging.destination.name,
    messaging.message.id, messaging.operation.name, messaging.operation.type, messaging.system]
