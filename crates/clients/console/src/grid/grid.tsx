// Rows of SQL, one to a line, with a panel for the details of one. The headings are one stop for Tab, and the rows another.
import type { Cell } from "cirrus-db";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { escapeText, oneLine, preview } from "../bytes";
import { count } from "../format";
import { bytesOf } from "../users/cells";
import { RowValues } from "./details";
import type { Order } from "./query";

const ROW_STEPS: Record<string, number> = { ArrowUp: -1, ArrowDown: 1, PageUp: -10, PageDown: 10, Home: -Infinity, End: Infinity };
const COLUMN_STEPS: Record<string, number> = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity };

interface Sorting {
  order: Order | undefined;
  onChange: (order: Order | undefined) => void;
}

interface GridProps {
  label: string;
  columns: string[];
  /** New rows close the panel, so that it never acts on one that the user has not chosen. */
  rows: Cell[][];
  /** The number of rows on earlier pages. */
  offset: number;
  /** Whether other rows are on their way. */
  isBusy?: boolean;
  sorting?: Sorting;
  /** Buttons for the panel. */
  actions?: (row: Cell[]) => ComponentChildren;
}

export function Grid({ label, columns, rows, offset, isBusy, sorting, actions }: GridProps) {
  const [focused, setFocused] = useState(0);
  const [chosen, choose] = useState<Cell[]>();
  const scroller = useRef<HTMLDivElement>(null);
  const body = useRef<HTMLTableSectionElement>(null);
  const cursor = Math.min(focused, rows.length - 1);
  const opened = rows.find((row) => row === chosen);
  const cells = useMemo(() => rows.map((row) => columns.map((_, index) => <GridCell cell={row[index] ?? null} />)), [rows]);

  useLayoutEffect(() => {
    scroller.current!.scrollTop = 0;
    setFocused(0);
  }, [offset, sorting?.order]);

  // A panel that closes hands the focus back to the rows.
  useLayoutEffect(() => {
    if (!opened && chosen && document.activeElement === document.body) focusRow(cursor);
  }, [opened]);

  const focusRow = (index: number) => body.current!.rows[index]?.focus();
  const close = () => {
    choose(undefined);
    focusRow(cursor);
  };
  const closeOnEscape = (event: KeyboardEvent) => {
    const isInDialog = (event.target as Element).closest("dialog") !== null;
    if (event.key === "Escape" && opened && !isInDialog) close();
  };
  const onRowKey = (event: KeyboardEvent, index: number) => {
    const step = ROW_STEPS[event.key];
    const opens = event.key === "Enter" || event.key === " ";
    if (step === undefined && !opens) return;

    event.preventDefault();
    const target = clamp(index + (step ?? 0), rows.length);
    focusRow(target);
    if (opens || opened) choose(rows[target]);
  };

  return (
    <div class="grid" onKeyDown={closeOnEscape}>
      <div class="table" ref={scroller} role="group" aria-label={label} aria-busy={isBusy}>
        <table>
          <Headings columns={columns} rows={rows} sorting={sorting} />
          <tbody ref={body}>
            {rows.map((row, index) => (
              <tr
                tabIndex={index === cursor ? 0 : -1}
                aria-current={row === opened}
                aria-description="Enter shows the details"
                onFocus={() => setFocused(index)}
                onClick={() => choose(row)}
                onKeyDown={(event) => onRowKey(event, index)}
              >
                {cells[index]}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {opened && (
        <section class="details" aria-label="Details">
          <div class="heading">
            <h3>Row {count(offset + rows.indexOf(opened) + 1)}</h3>
            <div>
              {actions?.(opened)}
              <button type="button" class="link" onClick={close}>
                Close
              </button>
            </div>
          </div>
          <RowValues columns={columns} row={opened} />
        </section>
      )}
    </div>
  );
}

function Headings({ columns, rows, sorting }: Pick<GridProps, "columns" | "rows" | "sorting">) {
  const [focused, setFocused] = useState(0);
  const head = useRef<HTMLTableSectionElement>(null);
  const move = (event: KeyboardEvent, index: number) => {
    const step = COLUMN_STEPS[event.key];
    if (step === undefined || event.altKey) return;
    event.preventDefault();
    head.current!.querySelectorAll("button")[clamp(index + step, columns.length)]!.focus();
  };
  return (
    <thead ref={head}>
      <tr>
        {columns.map((name, index) => (
          <th
            class={rows.some((row) => isNumber(row[index])) ? "number" : undefined}
            title={escapeText(name)}
            aria-sort={sorting?.order?.column === name ? sorting.order.direction : undefined}
          >
            {sorting ? (
              <button
                type="button"
                tabIndex={index === clamp(focused, columns.length) ? 0 : -1}
                onFocus={() => setFocused(index)}
                onKeyDown={(event) => move(event, index)}
                onClick={() => sorting.onChange(nextOrder(sorting.order, name))}
              >
                <span>{escapeText(name)}</span>
              </button>
            ) : (
              <span>{escapeText(name)}</span>
            )}
          </th>
        ))}
      </tr>
    </thead>
  );
}

function GridCell({ cell }: { cell: Cell }) {
  return (
    <td class={isNumber(cell) ? "number" : undefined}>
      {cell === null && <i class="muted">NULL</i>}
      {cell instanceof Uint8Array && <i class="muted">blob </i>}
      {oneLine(preview(bytesOf(cell)))}
    </td>
  );
}

function nextOrder(order: Order | undefined, column: string): Order | undefined {
  if (order?.column !== column) return { column, direction: "ascending" };
  return order.direction === "ascending" ? { column, direction: "descending" } : undefined;
}

const isNumber = (cell: Cell | undefined) => typeof cell === "number" || typeof cell === "bigint";
const clamp = (index: number, length: number) => Math.max(0, Math.min(index, length - 1));
