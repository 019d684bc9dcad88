import { useRef, useState } from "preact/hooks";
import { escapeText } from "../bytes";
import { Form, Select } from "../components/form";
import { type Filter, type Operator, OPERATORS, takesValue } from "./query";

/** Keeps a statement below SQLite's limit on parameters, even with 1,000 columns. */
const FILTERS_MAX = 8;

interface FiltersProps {
  columns: string[];
  filters: Filter[];
  onChange: (filters: Filter[]) => void;
}

/** A filter may read the whole table, so it is applied with Enter, and not while it is typed. */
export function Filters({ columns, filters, onChange }: FiltersProps) {
  const [position, setPosition] = useState("any");
  const [operator, setOperator] = useState<Operator>("contains");
  const [value, setValue] = useState("");
  const element = useRef<HTMLDivElement>(null);

  const add = () => {
    const column = columns[Number(position)];
    onChange([...filters, { columns: column === undefined ? columns : [column], operator, value }]);
    setValue("");
  };
  const remove = (filter: Filter) => {
    element.current!.querySelector("select")!.focus();
    onChange(filters.filter((other) => other !== filter));
  };

  const options = columns.map((name, index) => [String(index), escapeText(name)] as const);
  const isFull = filters.length === FILTERS_MAX;
  return (
    <div class="filters row" ref={element}>
      <Form class="row" onSubmit={add}>
        <Select label="Column" value={position} options={[["any", "any column"], ...options]} onChange={setPosition} />
        <Select label="Operator" value={operator} options={OPERATORS} onChange={(chosen) => setOperator(chosen as Operator)} />
        <input
          aria-label="Value to look for"
          placeholder="Value"
          value={value}
          required={operator === "contains"}
          disabled={!takesValue(operator)}
          onInput={(event) => setValue(event.currentTarget.value)}
        />
        <button disabled={isFull}>{isFull ? `At most ${FILTERS_MAX} filters` : "Add filter"}</button>
      </Form>
      {filters.map((filter) => (
        <button type="button" class="chip" aria-label={`Remove the filter ${describe(filter)}`} onClick={() => remove(filter)}>
          {describe(filter)} ×
        </button>
      ))}
    </div>
  );
}

function describe({ columns, operator, value }: Filter): string {
  const subject = columns.length === 1 ? escapeText(columns[0]!) : "any column";
  return takesValue(operator) ? `${subject} ${operator} ${value || '""'}` : `${subject} ${operator}`;
}
