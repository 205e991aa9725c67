-- Lets an erase find a kept key by its run's correlation id or parent. Earlier builds ignore these columns.

ALTER TABLE effectlog_idempotency_keys ADD COLUMN correlation_hash TEXT;
ALTER TABLE effectlog_idempotency_keys ADD COLUMN parent_id TEXT;
CREATE INDEX effectlog_keys_by_correlation ON effectlog_idempotency_keys (correlation_hash)
    WHERE correlation_hash IS NOT NULL;
CREATE INDEX effectlog_keys_by_parent ON effectlog_idempotency_keys (parent_id) WHERE parent_id IS NOT NULL;
