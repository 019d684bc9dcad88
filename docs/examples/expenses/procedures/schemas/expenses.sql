CREATE TABLE members (name TEXT PRIMARY KEY, role TEXT NOT NULL);
CREATE TABLE expenses (id INTEGER PRIMARY KEY, payer TEXT NOT NULL, what TEXT NOT NULL, cents INTEGER NOT NULL);
-- `cents` is what the others owe this person; below 0, it is a debt. It stays if the person is removed.
CREATE TABLE balances (name TEXT PRIMARY KEY, cents INTEGER NOT NULL, reminded INTEGER NOT NULL DEFAULT 0);
