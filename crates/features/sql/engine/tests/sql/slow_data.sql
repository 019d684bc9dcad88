-- Each paragraph prepares a database. Its last line then spends seconds or hours in a loop that
-- hardly allocates. The view `numbers` counts from 1, and `hex(zeroblob(n))` is 2n zeros.
CREATE TABLE t AS SELECT iif(i = 1, printf('z%900000s', ''), 'a') x FROM numbers LIMIT 16385;
SELECT x FROM t ORDER BY x COLLATE RTRIM

CREATE TABLE t AS SELECT printf('"%.900000c"', '.') label;
SELECT max(length(path)) FROM t, json_tree('{' || label || ':[[1]]}', '$.' || label)

CREATE TABLE t AS SELECT
    '{' || replace(hex(zeroblob(40000)), '0', 'a:1,') || '}' document,
    '"' || replace(hex(zeroblob(100000)), '0', '\' || char(10)) || '"' label;
SELECT json_extract(document, '$.' || label) FROM t

CREATE TABLE t AS SELECT json_group_object('k' || i, 1) x FROM (SELECT i FROM numbers LIMIT 80000);
SELECT json_patch(x, x) FROM t

CREATE TABLE t AS SELECT
    printf('%.990c%s%.990c', '[', replace(hex(zeroblob(250000)), '0', '1,'), ']') x;
SELECT json_pretty(printf('[%s,%s]', x, x), '') FROM t

CREATE TABLE t AS SELECT '*' || replace(hex(zeroblob(40)), '0', '[0]') || '1' pattern;
SELECT printf('%.4000000c', '0') GLOB pattern FROM t

CREATE TABLE t AS SELECT printf('%.900000c1', '0') needle;
SELECT instr(printf('%.4000000c', '0'), needle) FROM t

CREATE TABLE t AS SELECT printf('%.900000c1', '0') needle;
SELECT replace(printf('%.4000000c', '0'), needle, '') FROM t

CREATE TABLE t AS SELECT printf('%.100000cz', 'y') characters;
SELECT trim(printf('%.900000c', 'z'), characters) FROM t

CREATE TABLE t AS SELECT printf('%.100000cz', 'y') characters;
SELECT unhex(printf('%.900000c', 'z'), characters) FROM t

CREATE VIRTUAL TABLE w USING fts5(t);
INSERT INTO w VALUES (replace(hex(zeroblob(50000)), '0', 'a '));
SELECT snippet(w, 0, '', '', '', 5) FROM w('a')

CREATE VIRTUAL TABLE w USING fts5(t);
INSERT INTO w VALUES (replace(hex(zeroblob(1000)), '0', 'a '));
SELECT rowid FROM w('NEAR(' || replace(hex(zeroblob(1000)), '0', 'a ') || ')')

CREATE VIRTUAL TABLE w USING fts5(t);
INSERT INTO w VALUES (replace(hex(zeroblob(1000)), '0', 'a '));
SELECT rank FROM w(replace(hex(zeroblob(1000)), '0', 'a '))

CREATE VIRTUAL TABLE w USING fts5(t, detail = none);
INSERT INTO w VALUES (replace(hex(zeroblob(200000)), '0', 'b ') || 'a');
SELECT rank FROM w(replace(hex(zeroblob(1000)), '0', 'a '))

CREATE VIRTUAL TABLE w USING fts4(t);
INSERT INTO w VALUES (replace(hex(zeroblob(10000)), '0', 'a '));
SELECT matchinfo(w, 's') FROM w WHERE w MATCH replace(hex(zeroblob(200)), '0', 'a OR ') || 'a'

CREATE VIRTUAL TABLE w USING fts4(t);
INSERT INTO w VALUES (replace(hex(zeroblob(50000)), '0', 'a '));
SELECT snippet(w, '', '', '', -1, 64) FROM w WHERE w MATCH replace(hex(zeroblob(30)), '0', 'a ')

CREATE VIRTUAL TABLE w USING fts4(t);
INSERT INTO w VALUES (replace(hex(zeroblob(500)), '0', 'a '));
SELECT offsets(w) FROM w WHERE w MATCH replace(hex(zeroblob(1000)), '0', 'a OR ') || 'a'

CREATE VIRTUAL TABLE w USING fts4(t);
CREATE TABLE t AS SELECT replace(hex(zeroblob(150000)), '0', '.()') x;
SELECT w.rowid FROM t, w WHERE w MATCH x || x

-- These words have equal hashes.
CREATE VIRTUAL TABLE w USING fts5(t, content = '');
CREATE TABLE t AS WITH words(word) AS (
    SELECT '' UNION ALL
    SELECT word || column1 FROM words, (VALUES ('ab'), ('hc')) WHERE length(word) < 24
) SELECT group_concat(word, ' ') || ' ' x FROM words WHERE length(word) = 24;
INSERT INTO w SELECT replace(hex(zeroblob(20)), '0', x) FROM t
