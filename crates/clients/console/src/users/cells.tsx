// Shows and edits the values of SQL.
import type { Cell } from "cirrus-db";
import type { SqlCell } from "cirrus-db/v1/sql";
import { useState } from "preact/hooks";
import { escapeText, preview, SHOWN_BYTES_MAX, textIfValid, unescapeBytes, utf8 } from "../bytes";
import { Field, type Fields, Select } from "../components/form";
import type { TableColumn } from "./schema";

/** Here, every integer is a `bigint`, and every real a `number`. The client would take 1.0 for an integer. */
export function decodeCell({ kind }: SqlCell): Cell {
  return kind.case === undefined || kind.case === "null" ? null : kind.value;
}

export function encodeCell(value: Cell) {
  if (value === null) return { kind: { case: "null", value: {} } } as const;
  if (typeof value === "bigint") return { kind: { case: "int64", value } } as const;
  if (typeof value === "number") return { kind: { case: "double", value } } as const;
  return typeof value === "string" ? ({ kind: { case: "text", value } } as const) : ({ kind: { case: "blob", value } } as const);
}

export function bytesOf(cell: Cell | undefined): Uint8Array {
  if (cell instanceof Uint8Array) return cell;
  return utf8(typeof cell === "number" ? String(cell).replace(/^-?\d+$/, "$&.0") : String(cell ?? ""));
}

/** The type and the text with which a cell's fields begin. A new row has no cells. */
function initial(cell: Cell | undefined): [string, string] {
  if (cell === undefined || cell === null) return [cell === null ? "null" : "default", ""];
  return [cell instanceof Uint8Array ? "blob" : typeof cell === "string" ? "text" : "number", preview(bytesOf(cell), SHOWN_BYTES_MAX)];
}

const isTooLong = (cell: Cell | undefined) => bytesOf(cell).length > SHOWN_BYTES_MAX;

export function CellField({ column, cell }: { column: TableColumn; cell: Cell | undefined }) {
  const [[firstType, text]] = useState(() => initial(cell));
  const [type, setType] = useState(firstType);
  const typed = () =>
    (type === "null" || type === "default") &&
    setType(/INT|REAL|FLOA|DOUB/i.test(column.type) ? "number" : /BLOB/i.test(column.type) ? "blob" : "text");
  if (isTooLong(cell)) return <p class="muted">{escapeText(column.name)} is too long to edit here, and stays as it is.</p>;
  return (
    <div class="cell">
      <div onInput={typed}>
        <Field
          label={escapeText(column.name)}
          name={`value ${column.name}`}
          rows={text.length > 48 || text.includes("\n") ? 4 : 1}
          defaultValue={text}
        />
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
  if (isTooLong(old) || type === "default" || (type === oldType && text === oldText)) return undefined;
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
