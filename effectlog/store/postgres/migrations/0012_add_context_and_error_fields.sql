-- The context values of a run, and the attributes of errors. Earlier builds ignore them.

ALTER TABLE {schema}.runs ADD COLUMN carried BYTEA, ADD COLUMN error_fields BYTEA;
ALTER TABLE {schema}.effects ADD COLUMN error_fields BYTEA;
