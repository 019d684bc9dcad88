-- The tables and functions that do what the procedures of `cirrus bench kv` do. psql sets `keys`, `cart` and `blob_bytes`.

-- The free space lets an update stay in its page, and leave the index alone.
CREATE TABLE numbers (key int PRIMARY KEY, value bigint NOT NULL) WITH (fillfactor = 70);
CREATE TABLE totals (LIKE numbers INCLUDING ALL) WITH (fillfactor = 70);
INSERT INTO numbers SELECT key, 0 FROM generate_series(0, :keys - 1) AS key;
INSERT INTO totals SELECT * FROM numbers;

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

-- Compressing a cart would take longer than writing all of it. A page has room for the next version of its cart.
CREATE TABLE carts (key int PRIMARY KEY, cart jsonb NOT NULL) WITH (fillfactor = 70);
ALTER TABLE carts ALTER cart SET STORAGE PLAIN;
INSERT INTO carts SELECT key, :'cart' FROM generate_series(0, :keys - 1) AS key;

CREATE FUNCTION add_item(cart jsonb) RETURNS jsonb LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    total bigint;
BEGIN
    cart := jsonb_set(cart, '{items,6,count}', to_jsonb((cart #> '{items,6,count}')::int + 1));
    SELECT sum((item -> 'price')::int * (item -> 'count')::int) INTO total FROM jsonb_array_elements(cart -> 'items') AS item;
    RETURN cart || jsonb_build_object('total', total);
END $$;

-- What gets read. Like the values of `cirrus bench kv`, these are not compressed.
CREATE TABLE blobs (key int PRIMARY KEY, value text NOT NULL);
ALTER TABLE blobs ALTER value SET STORAGE PLAIN;
INSERT INTO blobs SELECT key, repeat('x', :blob_bytes) FROM generate_series(0, :keys - 1) AS key;

-- Otherwise, the first read of each page would have to write it.
VACUUM ANALYZE;
