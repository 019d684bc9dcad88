-- Each user has these tables. `cents` is what the friend owes; below 0, the user owes it.
CREATE TABLE entries (id INTEGER PRIMARY KEY, friend TEXT NOT NULL, what TEXT NOT NULL, cents INTEGER NOT NULL, at_ms INTEGER NOT NULL);
CREATE TABLE reminders (friend TEXT PRIMARY KEY);
