// Shows and edits the values of SQL.
import type { Cell } from "cirrus-db";
import type { SqlColumn } from "cirrus-db/v1/sql";
import { useState } from "preact/hooks";
import { editableText, preview, textIfValid, unescapeBytes, utf8 } from "../bytes";
import { Field, type Fields, Select } from "../components/form";
import type { Column } from "../components/table";
import { size } from "../format";
import type { TableColumn } from "./schema";

function show(cell: Cell) {
  if (cell === null) return <span class="muted">NULL</span>;
  return cell instanceof Uint8Array ? <span class="muted">blob, {size(cell.length)}</span> : preview(utf8(String(cell)));
}

export function cellColumns(columns: Pick<SqlColumn, "name">[]): Column<Cell[]>[] {
  return columns.map(({ name }, index) => [name, (cells) => show(cells[index] ?? null), "data"]);
}

/** The type and the text with which a cell's fields begin. A new row has no cells. */
function initial(cell: Cell | undefined): [string, string] {
  if (cell === undefined || cell === null) return [cell === null ? "null" : "default", ""];
  if (cell instanceof Uint8Array) return ["blob", editableText(cell)];
  return typeof cell === "string" ? ["text", editableText(utf8(cell))] : ["number", String(cell)];
}

export function CellField({ column, cell }: { column: TableColumn; cell: Cell | undefined }) {
  const [[firstType, text]] = useState(() => initial(cell));
  const [type, setType] = useState(firstType);
  const typed = () => (type === "null" || type === "default") && setType(/INT|REAL|FLOA|DOUB/i.test(column.type) ? "number" : "text");
  return (
    <div class="cell">
      <div onInput={typed}>
        <Field label={column.name} name={`value ${column.name}`} rows={1} defaultValue={text} />
      </div>
      <Select
        label="Type"
        name={`type ${column.name}`}
        value={type}
        options={[...new Set([firstType, "text", "number", "blob", "null"])]}
        onChange={setType}
      />
    </div>
  );
}

/** Returns what was entered for a column, or nothing if it was left as it was. */
export function enteredCell(field: Fields, { name }: TableColumn, old: Cell | undefined): Cell | undefined {
  const [type, text, [oldType, oldText]] = [field(`type ${name}`), field(`value ${name}`), initial(old)];
  if (type === "default" || (type === oldType && text === oldText)) return undefined;
  if (type === "null") return null;
  if (type === "blob") return unescapeBytes(text);
  if (type === "text") {
    const valid = textIfValid(unescapeBytes(text));
    if (valid === undefined) throw new Error(`${name} is not UTF-8. Choose the type blob.`);
    return valid;
  }
  if (text.trim() === "" || Number.isNaN(Number(text))) throw new Error(`${name} must be a number, not "${text}".`);
  return /^[+-]?\d+$/.test(text.trim()) ? BigInt(text) : Number(text);
}
