import type { ComponentChildren } from "preact";
import { useId } from "preact/hooks";
import { Prose } from "./feedback";

/** Returns the text of a form's field by its name. */
export type Fields = (name: string) => string;

export function Form({ onSubmit, ...rest }: { onSubmit: (fields: Fields) => void; class: string; children: ComponentChildren }) {
  const submit = (event: Event) => {
    event.preventDefault();
    const data = new FormData(event.currentTarget as HTMLFormElement);
    onSubmit((name) => String(data.get(name) ?? ""));
  };
  return <form {...rest} onSubmit={submit} />;
}

interface FieldProps {
  label: string;
  name: string;
  hint?: string;
  defaultValue?: string;
  /** Makes it a text area. */
  rows?: number;
  type?: "password" | "number" | "datetime-local";
  min?: number;
  max?: number;
  step?: number;
  pattern?: string;
  autocomplete?: string;
  autofocus?: boolean;
  required?: boolean;
  readOnly?: boolean;
}

export function Field({ label, hint, ...rest }: FieldProps) {
  const id = useId();
  // Both elements take these attributes.
  const Control = (rest.rows ? "textarea" : "input") as "textarea";
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <Control id={id} aria-describedby={hint && `${id}-hint`} autocomplete="off" spellcheck={false} {...rest} />
      {hint && (
        <small id={`${id}-hint`}>
          <Prose text={hint} />
        </small>
      )}
    </div>
  );
}

interface SelectProps {
  label: string;
  name?: string;
  value: string;
  /** Values, or pairs of a value and its label. */
  options: readonly (string | readonly [string, string])[];
  onChange: (value: string) => void;
}

export function Select({ label, options, onChange, ...rest }: SelectProps) {
  const id = useId();
  const pairs = options.map((option) => (typeof option === "string" ? [option, option] : option));
  return (
    <div class="field select">
      <label for={id}>{label}</label>
      <select id={id} {...rest} onChange={(event) => onChange(event.currentTarget.value)}>
        {pairs.map(([value, text]) => (
          <option key={value} value={value}>
            {text}
          </option>
        ))}
      </select>
    </div>
  );
}

export function Checkbox({ label, checked, onChange }: { label: string; checked: boolean; onChange: (checked: boolean) => void }) {
  return (
    <label class="row">
      <input type="checkbox" checked={checked} onChange={(event) => onChange(event.currentTarget.checked)} />
      {label}
    </label>
  );
}
