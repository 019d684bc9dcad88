-- The tables and functions that do what the procedures of `cirrus bench kv` do. psql sets the variable `keys`.

-- The free space lets an update stay in its page, and leave the index alone.
CREATE TABLE numbers (key int PRIMARY KEY, value bigint NOT NULL) WITH (fillfactor = 70);
CREATE TABLE totals (LIKE numbers INCLUDING ALL) WITH (fillfactor = 70);
INSERT INTO numbers SELECT key, 0 FROM generate_series(0, :keys - 1) AS key;
INSERT INTO totals SELECT * FROM numbers;
ANALYZE;

CREATE FUNCTION incr(owner int, amount int) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    sum bigint;
BEGIN
    UPDATE numbers SET value = value + amount WHERE key = owner RETURNING value INTO sum;
    UPDATE totals SET value = value + amount WHERE key = owner;
    RETURN sum;
END $$;

-- Rows are locked in the order of their keys, so that transfers never deadlock.
CREATE FUNCTION transfer(payer int, payee int, amount int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
    gain_of_first int := CASE WHEN payer < payee THEN -amount ELSE amount END;
BEGIN
    UPDATE numbers SET value = value + gain_of_first WHERE key = least(payer, payee);
    UPDATE numbers SET value = value - gain_of_first WHERE key = greatest(payer, payee);
    RETURN 1;
END $$;
