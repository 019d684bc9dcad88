CREATE TABLE notes (title TEXT COLLATE NOCASE UNIQUE, amount NUMERIC)
INSERT INTO notes VALUES (:a, :b), (:b, :a)
SELECT * FROM notes WHERE title LIKE :b OR title GLOB :b ORDER BY amount COLLATE RTRIM
SELECT instr(:a, :b), replace(:a, :b, :a), trim(:a, :b), unhex(:a, :b), substr(:a, :b)
SELECT printf(:b, :a), datetime(:a, :b), strftime(:b, :a)
SELECT json_pretty(:a), json(jsonb(:a)), json_valid(:a, 15)
SELECT :a ->> :b, json_set(:a, :b, :a), json_remove(:a, :b)
SELECT json_patch(:a, :b)
SELECT * FROM json_tree(:a, :b)
CREATE VIRTUAL TABLE five USING fts5(body, tokenize = porter)
INSERT INTO five VALUES (:a), (:b)
SELECT highlight(five, 0, '[', ']'), snippet(five, 0, '[', ']', '', 5) FROM five(:b) ORDER BY rank
CREATE VIRTUAL TABLE four USING fts4(body)
INSERT INTO four VALUES (:a), (:b)
SELECT snippet(four), offsets(four), matchinfo(four, 'pcxs') FROM four WHERE four MATCH :b
