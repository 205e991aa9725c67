-- The context values of a run, and the attributes of a run's or an effect's error. Earlier builds ignore them.

ALTER TABLE {schema}.runs ADD COLUMN carried BYTEA, ADD COLUMN error_fields BYTEA;
ALTER TABLE {schema}.effects ADD COLUMN error_fields BYTEA;
