CREATE TABLE queue (id TEXT PRIMARY KEY, body TEXT NOT NULL, due_at_ms INTEGER NOT NULL, attempts INTEGER NOT NULL DEFAULT 0);
CREATE INDEX by_due_time ON queue (due_at_ms);
