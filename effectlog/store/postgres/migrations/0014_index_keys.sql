-- Lets a claim step from key to key, however many runs each has. Earlier builds maintain it unawares.

CREATE INDEX runs_keyed ON {schema}.runs (task, concurrency_key, due_at, seq)
    WHERE state IN ('pending', 'waiting', 'held') AND concurrency_key IS NOT NULL;
