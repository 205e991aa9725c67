-- Lets an erase find a kept key by its run's correlation id or parent. Earlier builds ignore these columns.

ALTER TABLE {schema}.idempotency_keys ADD COLUMN correlation_hash TEXT, ADD COLUMN parent_id TEXT;
CREATE INDEX keys_by_correlation ON {schema}.idempotency_keys (correlation_hash)
    WHERE correlation_hash IS NOT NULL;
CREATE INDEX keys_by_parent ON {schema}.idempotency_keys (parent_id) WHERE parent_id IS NOT NULL;
