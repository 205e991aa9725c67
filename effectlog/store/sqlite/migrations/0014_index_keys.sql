-- Lets a claim step from key to key, however many runs each has. Earlier builds maintain it unawares.

CREATE INDEX effectlog_runs_keyed ON effectlog_runs (task, concurrency_key, due_at, seq)
    WHERE (state = 'pending' OR state = 'waiting' OR state = 'held') AND concurrency_key IS NOT NULL;
