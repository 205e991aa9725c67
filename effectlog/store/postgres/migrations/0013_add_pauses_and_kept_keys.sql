-- Paused destinations, and keys that outlive their runs. Earlier builds ignore these columns.

-- Workers lock keys before rate limits, so this order avoids a deadlock with them.
ALTER TABLE {schema}.idempotency_keys ADD COLUMN ended TEXT, ADD COLUMN kept_until DOUBLE PRECISION;
CREATE INDEX keys_kept ON {schema}.idempotency_keys (kept_until) WHERE kept_until IS NOT NULL;

ALTER TABLE {schema}.limits
    ADD COLUMN paused_by TEXT,
    ADD COLUMN down_since DOUBLE PRECISION,
    ADD COLUMN stopped_until DOUBLE PRECISION NOT NULL DEFAULT 0,
    ADD COLUMN asked_until DOUBLE PRECISION NOT NULL DEFAULT 0;
