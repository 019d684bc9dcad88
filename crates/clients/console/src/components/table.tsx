import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";

/** A title, the cell of a row, and how it looks. `data` wraps, and a `line` is cut. */
export type Column<Row> = [string, (row: Row) => ComponentChildren, ("number" | "data" | "line" | "narrow" | "actions")?];

interface TableProps<Row> {
  label: string;
  rows: readonly Row[];
  columns: (Column<Row> | false)[];
  /** Needed if cells have state, such as a dialog. */
  keyOf?: (row: Row) => string;
  empty?: ComponentChildren;
}

export function Table<Row>({ label, rows, columns, keyOf, empty }: TableProps<Row>) {
  if (rows.length === 0 && empty !== undefined) return <>{empty}</>;
  const shown = columns.filter((column) => column !== false);
  return (
    <div class="table" tabIndex={0} role="group" aria-label={label}>
      <table>
        <thead>
          <tr>
            {shown.map(([title, , look]) => (
              <th class={look}>
                <span>{title}</span>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row, index) => (
            <tr key={keyOf?.(row) ?? index}>
              {shown.map(([, cell, look]) => (
                <td class={look}>{cell(row)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

export const PAGE_ROWS = 50;

/**
 * Returns where the current page begins, and a function that renders the buttons, given where the next one begins.
 * Other `inputs` lead back to the first page.
 */
export function usePages<Start>(first: Start, inputs: unknown[] = []): [Start, (next: Start | undefined) => ComponentChildren] {
  const initial = useMemo(() => [first], inputs);
  const [turned, setTurned] = useState({ initial, starts: initial });
  const starts = turned.initial === initial ? turned.starts : initial;
  // The buttons vanish while the next page loads, so the focus waits on their card.
  const turn = (to: Start[]) => {
    document.activeElement?.closest("section")?.focus();
    setTurned({ initial, starts: to });
  };
  const buttons = (next: Start | undefined) =>
    (starts.length > 1 || next !== undefined) && (
      <div class="row end">
        <span class="muted">Page {starts.length}</span>
        <button type="button" disabled={starts.length === 1} onClick={() => turn(starts.slice(0, -1))}>
          Previous
        </button>
        <button type="button" disabled={next === undefined} onClick={() => turn([...starts, next!])}>
          Next
        </button>
      </div>
    );
  return [starts.at(-1)!, buttons];
}
