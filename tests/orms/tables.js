// Drizzle Kit has generated the folder `drizzle` from two versions of this file. The second one rebuilds both tables.
import { sql } from "drizzle-orm";
import { check, integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

export const authors = sqliteTable(
  "authors",
  { id: integer().primaryKey({ autoIncrement: true }), name: text().notNull().unique() },
  (table) => [check("has_name", sql`${table.name} <> ''`)],
);

export const articles = sqliteTable("articles", {
  id: integer().primaryKey({ autoIncrement: true }),
  title: text().notNull(),
  author: integer().references(() => authors.id, { onDelete: "cascade" }),
});
