// The rows of a table or a view. The node sorts, filters and counts them, and the page loads only those that it shows.
import type { Cell, Database } from "cirrus-db";
import { Sql } from "cirrus-db/v1/sql";
import { useRef, useState } from "preact/hooks";
import { Empty, Failure, Loaded } from "../components/feedback";
import { PAGE_ROWS, usePages } from "../components/table";
import { count, counted } from "../format";
import { Filters } from "../grid/filters";
import { Grid } from "../grid/grid";
import { type Filter, fromWhere, type Order, orderBy, selectedColumns } from "../grid/query";
import { useQuery } from "../requests";
import { db, hasReason } from "../session";
import { decodeCell, encodeCell } from "./cells";
import { RowActions } from "./row-actions";
import type { TableSchema } from "./schema";

interface PageRequest {
  table: TableSchema;
  filters: Filter[];
  order: Order | undefined;
  offset: number;
}

interface RowPage {
  columns: string[];
  rows: Cell[][];
  offset: number;
  /** The offset of the next page, if there is one. */
  next: number | undefined;
}

interface Counts {
  total: number;
  /** Only if there are filters. */
  matching: number | undefined;
}

export function Rows({ database, table, mayWrite }: { database: Database; table: TableSchema; mayWrite: boolean }) {
  const [filters, setFilters] = useState<Filter[]>([]);
  const [order, setOrder] = useState<Order>();
  const [offset, pageButtons] = usePages(0, [filters, order]);
  const page = useQuery((signal) => loadPage(database, { table, filters, order, offset }, signal), [table, filters, order, offset]);
  // Counting reads everything, so the rows neither wait for it nor fail with it.
  const counts = useQuery((signal) => countRows(database, table, filters, signal), [table, filters]);
  const reload = () => {
    page.reload();
    counts.reload();
  };

  // The grid stays while other rows load, and with it the focus and the scroll position.
  const latest = useRef<RowPage | undefined>(undefined);
  latest.current = page.data ?? latest.current;

  const isEditable = mayWrite && table.identity.length > 0;
  const hasFailed = page.error !== undefined;
  const actions = (row?: Cell[]) => isEditable && <RowActions database={database} table={table} row={row} onChange={reload} />;
  return (
    <Loaded query={{ data: latest.current, error: page.error, reload }}>
      {(shown) => (
        <>
          <div class="heading">
            <Filters columns={shown.columns} filters={filters} onChange={setFilters} />
            {actions()}
          </div>
          <Grid
            label="Rows"
            columns={shown.columns}
            rows={hasFailed ? [] : shown.rows}
            offset={shown.offset}
            isBusy={!page.data && !hasFailed}
            sorting={{ order, onChange: setOrder }}
            actions={page.data && actions}
          />
          {page.data?.rows.length === 0 && <Empty title={offset > 0 ? "No further rows" : "No rows"} />}
          <div class="heading">
            <span class="muted" role="status">
              {!hasFailed && (page.data ? describePage(page.data, counts.data) : "Loading…")}
              {counts.error !== undefined && " (could not be counted)"}
            </span>
            {pageButtons(page.data?.next)}
          </div>
          {!hasFailed && <Failure error={counts.error} retry={counts.reload} />}
        </>
      )}
    </Loaded>
  );
}

function describePage({ rows, offset }: RowPage, counts: Counts | undefined): string {
  const range = rows.length === 0 ? "0" : `${count(offset + 1)}–${count(offset + rows.length)}`;
  if (counts === undefined) return range;
  if (counts.matching === undefined) return `${range} of ${counted(counts.total, "row")}`;
  return `${range} of ${counted(counts.matching, "matching row")} (${count(counts.total)} in all)`;
}

/** Takes fewer rows if a whole page is more than one reply may hold. */
async function loadPage(database: Database, { table, filters, order, offset }: PageRequest, signal: AbortSignal): Promise<RowPage> {
  const source = fromWhere(table, filters);
  const parameters = source.params.map(encodeCell);
  const select = `SELECT ${selectedColumns(table).join(", ") || "*"} ${source.sql} ${orderBy(table, order)}`;
  for (let limit = PAGE_ROWS; ; limit = Math.ceil(limit / 4)) {
    const statements = [
      { sql: `${select} LIMIT ${limit} OFFSET ${offset}`, parameters },
      { sql: `SELECT 1 ${source.sql} LIMIT 1 OFFSET ${offset + limit}`, parameters },
    ];
    try {
      const [page, more] = (await db.raw.send(Sql.method.query, { database: database.name, statements }, { signal })).results;
      return {
        columns: page!.columns.slice(0, page!.columns.length - table.identity.length).map(({ name }) => name),
        rows: page!.rows.map(({ cells }) => cells.map(decodeCell)),
        offset,
        next: more!.rows.length > 0 ? offset + limit : undefined,
      };
    } catch (error) {
      if (limit === 1 || !hasReason(error, "SQL_REPLY_TOO_LARGE")) throw error;
    }
  }
}

async function countRows(database: Database, table: TableSchema, filters: Filter[], signal: AbortSignal): Promise<Counts> {
  const sources = [fromWhere(table, [])];
  if (filters.length > 0) sources.push(fromWhere(table, filters));
  const statements = sources.map(({ sql, params }) => ({ sql: `SELECT count(*) ${sql}`, parameters: params.map(encodeCell) }));

  const { results } = await db.raw.send(Sql.method.query, { database: database.name, statements }, { signal });
  const [total, matching] = results.map(({ rows }) => Number(decodeCell(rows[0]!.cells[0]!)));
  return { total: total!, matching };
}
