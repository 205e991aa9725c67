effectlog: [ActionRefused, Answered, Applied, AttemptOutcome, AttemptOver, AttemptRecord, BlockingSignal, BlockingWithin,
  Codec, CodecUnavailable, ConfigurationError, CurrentAttempt, DecodingError, Destination, DoubtChoice, DoubtRecord,
  EffectConflict, EffectFailed, EffectHeld, EffectLog, EffectLogControl, EffectLogError, EffectLogWarning, EffectRecord,
  EffectRejected, EffectState, EncodingError, Erasure, ErrorInfo, IdempotencyConflict, JsonCodec, KeyTemplateError,
  LeaseLost, LimitRecord, MarkKind, MarkRecord, NoSubscriber, NotApplied, NotInAttempt, NotInDoubt, QuestionRecord,
  Rate, Retry, Run, RunCancelled, RunCancelling, RunFailed, RunHeld, RunNotFound, RunPurged, RunRecord, RunState,
  RunSummary, RunWaiting, ScheduleRecord, Signal, SignalConflict, SlowDown, StoreClosed, StoreError, StoreRefused,
  Task, Unknown, Waiting, Within, Worker, carry, caused_by, current_attempt, current_log, current_transaction, durable_task,
  effect, fact, join, operation_id, signal, sleep, sleep_until]
effectlog.agents: [tool_call_key]
effectlog.agents.agent_run: [tool_call_key]
effectlog.agents.langchain: [EffectlogMiddleware]
effectlog.agents.pydantic_ai: [EffectlogDurability]
effectlog.blocking: [join, sleep, sleep_until]
effectlog.clients.failures: [CARD_DECLINED_STRIPE, NOT_SENT, NOT_SENT_AIOHTTP, NOT_SENT_BOTOCORE, NOT_SENT_HTTPX,
  NOT_SENT_REQUESTS, NOT_SENT_SMTP, NOT_SENT_SOCKET, NOT_SENT_STRIPE, REFUSED_SMTP]
effectlog.clients.httpx: [AsyncEffectKeyTransport, EffectKeyAuth, EffectKeyTransport]
effectlog.clients.httpx2: [AsyncEffectKeyTransport, EffectKeyAuth, EffectKeyTransport]
effectlog.clients.requests: [EffectKeyAdapter, carry_key]
effectlog.clients.smtp: [stamp]
effectlog.clients.stripe: [request_options]
effectlog.clock: [Clock, SystemClock]
effectlog.codec: [Codec, JsonCodec, StoredValue, register]
effectlog.codec.classes: [register]
effectlog.codec.json_codec: [Codec, JsonCodec]
effectlog.codec.jsoncodec: [Codec, JsonCodec]
effectlog.context: [CurrentAttempt, current_attempt, current_transaction, operation_id]
effectlog.contract: [Destination, FOREVER, Rate, Verdict]
effectlog.decorators.effect: [effect]
effectlog.decorators.signal: [BlockingSignal, Signal, signal]
effectlog.decorators.task: [Task, durable_task]
effectlog.decorators.waits: [BlockingSignal, Signal, fact, signal, sleep, sleep_until]
effectlog.destinations: [ADYEN, ALL, Answer, BRAINTREE, ByCode, CHECKOUT_COM, Destination, FOREVER, GOCARDLESS,
  IDEMPOTENT, MAILGUN, MOLLIE, PAYPAL_ORDERS, PAYPAL_PAYMENTS, PAYPAL_PAYOUTS, PLAID_TRANSFER, POSTMARK, RAZORPAY_PAYOUTS,
  RESEND, Rule, SENDGRID, SES, SHOPIFY, SLACK, SMTP, SNS_FIFO, SQS_FIFO, SQUARE, STRIPE, STRIPE_V2, TWILIO, Verdict,
  WISE, by_code, by_name, read_answer]
effectlog.destinations.answers: [Answer, ByCode, Rule, by_code, read_answer]
effectlog.destinations.catalogue: [ADYEN, ALL, BRAINTREE, CHECKOUT_COM, GOCARDLESS, MAILGUN, MOLLIE, PAYPAL_ORDERS,
  PAYPAL_PAYMENTS, PAYPAL_PAYOUTS, PLAID_TRANSFER, POSTMARK, RAZORPAY_PAYOUTS, RESEND, SENDGRID, SES, SHOPIFY, SLACK,
  SMTP, SNS_FIFO, SQS_FIFO, SQUARE, STRIPE, STRIPE_V2, TWILIO, WISE, by_name]
effectlog.destinations.messaging: [MAILGUN, POSTMARK, RESEND, SENDGRID, SES, SLACK, SMTP, SNS_FIFO, SQS_FIFO, TWILIO]
effectlog.destinations.payments: [ADYEN, BRAINTREE, CHECKOUT_COM, GOCARDLESS, MOLLIE, PAYPAL_ORDERS, PAYPAL_PAYMENTS,
  PAYPAL_PAYOUTS, PLAID_TRANSFER, RAZORPAY_PAYOUTS, SHOPIFY, SQUARE, STRIPE, STRIPE_V2, WISE]
effectlog.destinations.responses: [Answer, ByCode, Rule, by_code, read_answer]
effectlog.django: [enqueue, get_log]
effectlog.django.testing: [run_tasks, temporary_log]
effectlog.effects: [effect]
effectlog.errors: [ActionRefused, AttemptOver, ConfigurationError, DecodingError, EffectConflict, EffectFailed,
  EffectHeld, EffectLogControl, EffectLogError, EffectLogWarning, EffectRejected, EncodingError, IdempotencyConflict,
  KeyTemplateError, LeaseLost, NoSubscriber, NotInAttempt, NotInDoubt, RunCancelled, RunCancelling, RunFailed, RunHeld,
  RunNotFound, RunWaiting, SignalConflict, SlowDown, StoreClosed, StoreError, StoreRefused, StoreTrouble]
effectlog.features.limits.rules: [dealt_at, put_last_places]
effectlog.log: [EffectLog, SyncLog, current_log]
effectlog.model: [Answered, Applied, AttemptOutcome, AttemptRecord, DoubtChoice, DoubtRecord, EffectRecord, EffectState,
  ErrorInfo, LimitRecord, MarkKind, MarkRecord, NotApplied, QuestionRecord, RunRecord, RunState, RunSummary, ScheduleRecord,
  Unknown, Waiting]
effectlog.retry: [Retry]
effectlog.run: [Run]
effectlog.runs.create.within: [BlockingWithin, Within]
effectlog.runs.join: [join]
effectlog.runs.patience: [RunUnderWay]
effectlog.runs.run: [Run, join]
effectlog.runs.within: [BlockingWithin, Within]
effectlog.store.commands: [AnswerQuestion, Ask, CancelRun, Chain, Claim, Claimed, Command, CountLookUp, CreateRuns,
  Created, DealPlaces, Decision, Done, EffectStored, EndAttempt, Fence, FinishEffect, ForgetLimit, Guard, KeepLimit,
  KeyCursor, Limit, LookAgain, Mark, MarkReleasing, MarkStored, NoteOutage, NoteTrace, Outcome, PauseLimit, PauseSchedule,
  Probing, Purge, Purged, PutSchedules, Refusal, Refused, RemoveWorker, Renew, Renewed, ReopenEffect, ReportWorker,
  RequestOutcome, RetryRun, RunMoved, SUSPECT_CRASHES, Schedule, SettleEffect, SlowDownAll, StartEffect, Subscribe,
  Subscription, TaskLimit, Tick, Ticked, Turn, UndoRun, Undoable, Wait, Wake]
effectlog.store.declarations: [PauseSchedule, PutSchedules, RemoveWorker, ReportWorker, Schedule, Subscribe, Subscription]
effectlog.store.outcomes: [Claimed, Created, Done, EffectStored, MarkStored, Outcome, Purged, Refusal, Refused,
  Renewed, RunMoved, Ticked]
effectlog.store.postgres: [PostgresStore]
effectlog.store.postgres.store: [PostgresStore]
effectlog.store.protocol: [Apply, AwaitedTransactions, Backlog, BacksUp, BlockingTransactions, Concurrent, CountsDeadLetters,
  Due, FailureRow, JoinsTransactions, KeepsContext, KeepsKeys, ListsDoubts, ListsKeys, ListsNames, ListsOutcomes,
  ListsOutlines, ListsQuestions, ListsWholeRuns, Liveness, OPTIONAL_READS, OpensForReading, OrdersWork, PausesDestinations,
  RemembersProof, RunFilter, RunOutline, Store, SumsUpRuns, TO_WAKE, TellsBacklog, TellsMigrations, TellsNextExpiry,
  TellsWhoWrites, Threaded, WorkerRow, reported_tasks, threaded]
effectlog.store.rate_limits: [CountLookUp, DealPlaces, ForgetLimit, Limit, SlowDownAll, Turn]
effectlog.store.rows: [AttemptRow, EffectRow, FIRST_PLACE, LimitRow, MarkRow, NewRun, Place, Question, RequestClock,
  RunEnd, RunRow, ScheduleRow, StoredDoubt, StoredRun, StoredSummary, UnsettledEffect, Verdict, WaitRow]
effectlog.store.rules.claims: [BusyKey, CountRunning, FindDue, FindDueKeyed, Question, Row, candidates]
effectlog.store.rules.execute: [execute, needs]
effectlog.store.rules.key_turns: [FindFree, FindOfKeys, WalkKeys, candidates]
effectlog.store.rules.rate_limits: [dealt_at, put_last_places]
effectlog.store.rules.runs: [claim]
effectlog.store.rules.working_set: [KeyRow, WorkingSet, mark_id, needs]
effectlog.store.sqlite: [SqliteStore]
effectlog.store.sqlite.liveness: [NoLiveness]
effectlog.store.sqlite.store: [SqliteStore]
effectlog.store.working_set: [KeyRow, WorkingSet, mark_id]
effectlog.sync: [SyncLog, SyncRun, SyncWithin, SyncWorker]
effectlog.tasks: [Task, durable_task]
effectlog.telemetry: [configure]
effectlog.telemetry.settings: [configure]
effectlog.testing: [CountingDestination, CrashReport, CrashResult, EffectCount, MovableClock, check_store, crash_matrix,
  run_matrix]
effectlog.testing.clock: [MovableClock]
effectlog.testing.conformance: [Failure, GUARANTEES, Report, StoreNotConformant, check_store]
effectlog.testing.conformance.check: [GUARANTEES, check_store]
effectlog.testing.conformance.report: [Failure, Report, StoreNotConformant]
effectlog.testing.crash_matrix: [crash_matrix, run_matrix]
effectlog.testing.crash_report: [CrashReport, CrashResult, EffectCount]
effectlog.testing.crash_rounds: [crash_matrix, run_matrix]
effectlog.testing.destinations: [AnswerError, Behaviour, CountingDestination, DestinationServer, EffectSeen, Fault,
  KINDS, RequestSeen, send]
effectlog.testing.destinations.behaviour: [Behaviour, Fault, KINDS]
effectlog.testing.destinations.client: [AnswerError, CountingDestination, send]
effectlog.testing.destinations.ledger: [EffectSeen, RequestSeen]
effectlog.testing.destinations.server: [Behaviour, DestinationServer, EffectSeen, Fault, KINDS, RequestSeen]
effectlog.ui: [asgi]
effectlog.ui.app: [asgi]
effectlog.web: [IdempotencyKey, RunUnderWay, answer_errors]
effectlog.web.key: [IdempotencyKey]
effectlog.web.responses: [answer_errors]
effectlog.within: [BlockingWithin, Within]
effectlog.worker: [Worker]
effectlog.worker.worker: [Worker]
