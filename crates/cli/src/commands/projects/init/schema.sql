-- Each user has a SQLite database named PROJECT, with these tables. You can add tables, columns and
-- indexes here. Other changes also need a migration, such as schemas/PROJECT/1-rename.sql.
CREATE TABLE notes (
    id INTEGER PRIMARY KEY,
    text TEXT NOT NULL,
    created_at_ms INTEGER NOT NULL
);
