-- The context values of a run, and the attributes of errors. Earlier builds ignore them.

ALTER TABLE effectlog_runs ADD COLUMN carried BLOB;
ALTER TABLE effectlog_runs ADD COLUMN error_fields BLOB;
ALTER TABLE effectlog_effects ADD COLUMN error_fields BLOB;
