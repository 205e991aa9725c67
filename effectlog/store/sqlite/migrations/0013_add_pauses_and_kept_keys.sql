-- Paused destinations, and keys that outlive their runs. Earlier builds ignore these columns.

ALTER TABLE effectlog_limits ADD COLUMN paused_by TEXT;
ALTER TABLE effectlog_limits ADD COLUMN down_since REAL;
ALTER TABLE effectlog_limits ADD COLUMN stopped_until REAL NOT NULL DEFAULT 0;
ALTER TABLE effectlog_limits ADD COLUMN asked_until REAL NOT NULL DEFAULT 0;

ALTER TABLE effectlog_idempotency_keys ADD COLUMN ended TEXT;
ALTER TABLE effectlog_idempotency_keys ADD COLUMN kept_until REAL;
CREATE INDEX effectlog_keys_kept ON effectlog_idempotency_keys (kept_until) WHERE kept_until IS NOT NULL;
