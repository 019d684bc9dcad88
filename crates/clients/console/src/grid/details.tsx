import type { Cell } from "cirrus-db";
import { escapeText, preview, SHOWN_BYTES_MAX } from "../bytes";
import { size } from "../format";
import { bytesOf } from "../users/cells";

/** All values of a row, one below the other. */
export function RowValues({ columns, row }: { columns: string[]; row: Cell[] }) {
  return (
    <div class="values" tabIndex={0} role="group" aria-label="Values">
      <dl>
        {columns.map((name, index) => (
          <Value name={name} cell={row[index] ?? null} />
        ))}
      </dl>
    </div>
  );
}

function Value({ name, cell }: { name: string; cell: Cell }) {
  const bytes = bytesOf(cell);
  return (
    <div>
      <dt>
        <strong>{escapeText(name)}</strong> {describeType(cell, bytes.length)}
        {bytes.length > SHOWN_BYTES_MAX && `, of which the first ${size(SHOWN_BYTES_MAX)} are shown`}
      </dt>
      <dd class="data">{cell === null ? <i class="muted">NULL</i> : preview(bytes, SHOWN_BYTES_MAX)}</dd>
    </div>
  );
}

function describeType(cell: Cell, length: number): string {
  if (cell === null) return "";
  if (typeof cell === "bigint") return "integer";
  if (typeof cell === "number") return "real";
  return `${typeof cell === "string" ? "text" : "blob"}, ${size(length)}`;
}
