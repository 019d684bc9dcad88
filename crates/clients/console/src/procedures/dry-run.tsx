import { encodeValue, type Value } from "cirrus-db";
import { type CallResponse, type Library, type LuaValue, ParameterType, Procedures } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import { escapeBytes, preview, unescapeBytes } from "../bytes";
import { Failure, Notice } from "../components/feedback";
import { Field, type Fields, Form, Select } from "../components/form";
import { Table } from "../components/table";
import { counted, duration, time, words } from "../format";
import { useAction } from "../requests";
import { db } from "../session";

function parseArguments(text: string): Value[] {
  // A number would round the largest integers.
  const exact = (_name: string, value: unknown, context?: { source?: string }) =>
    /^-?\d+$/.test(context?.source ?? "") ? BigInt(context!.source!) : value;
  try {
    return JSON.parse(`[${text}]`, exact);
  } catch (cause) {
    throw new Error('The arguments must be JSON values with commas between them, such as `30, "lunch"`.', { cause });
  }
}

export function DryRun({ versions, current, isEdited }: { versions: Library[]; current: Library; isEdited: boolean }) {
  const [version, setVersion] = useState("");
  const [chosen, choose] = useState("");
  const library = versions.find((one) => String(one.version) === version) ?? current;
  const name = library.functions.includes(chosen) ? chosen : (library.functions[0] ?? "");
  const declaration = library.declarations.find((one) => one.name === name);
  const keyLabels = declaration?.keys.length ? declaration.keys.map((key) => `Key ${key}`) : ["Key"];
  const parameters = declaration?.parameters.map(({ name, type }) => `${name} (${words(ParameterType[type])})`).join(", ");
  const call = useAction(async (field: Fields) => {
    const [key, ...moreKeys] = keyLabels.map((label) => unescapeBytes(field(label)));
    const values = parseArguments(field("arguments")).map(encodeValue);
    return db.raw.send(Procedures.method.call, {
      procedure: `${library.name}@${library.version}.${name}`,
      key,
      moreKeys,
      values,
      dryRun: true,
      typedResult: true,
    });
  });
  return (
    <>
      <Form class="stack" onSubmit={call.run}>
        <div class="row">
          <Select label="Function" value={name} options={library.functions} onChange={choose} />
          <Select
            label="Version"
            value={version}
            options={[["", "current"], ...versions.map((one) => String(one.version)).reverse()]}
            onChange={setVersion}
          />
        </div>
        {keyLabels.map((label) => (
          <Field key={label} label={label} name={label} required />
        ))}
        <Field label="Arguments" name="arguments" hint={`JSON values with commas between them${parameters ? `: ${parameters}` : ""}.`} />
        <div class="row">
          <button class="primary" aria-busy={call.isRunning}>
            Try it
          </button>
          <span class="muted">
            {isEdited ? "It runs an uploaded version, without your changes." : "It reads real data, and writes nothing."}
          </span>
        </div>
      </Form>
      <Failure error={call.error} />
      {call.result && <Outcome response={call.result} />}
    </>
  );
}

function show(value: LuaValue | undefined): string {
  const kind = value?.kind;
  if (kind?.case === "bytes") return `"${preview(kind.value, 1000)}"`;
  if (kind?.case === "list") return `[${kind.value.values.map(show).join(", ")}]`;
  if (kind?.case === "map") return `{${kind.value.entries.map((entry) => `${escapeBytes(entry.key)}: ${show(entry.value)}`).join(", ")}}`;
  return kind?.case === undefined || kind.case === "nil" ? "nil" : String(kind.value);
}

function Outcome({ response: { dryRun, value, steps, libraryVersion } }: { response: CallResponse }) {
  const { failure, effects, databases, timers, cancelledTimers } = dryRun!;
  const writes = [
    ...effects.map(({ key, deleted, value }) => [escapeBytes(key), deleted ? "deleted" : preview(value)]),
    ...databases.map(({ database, pages }) => [`${escapeBytes(database!.user)}/${database!.dbname}`, counted(pages, "page")]),
    ...timers.map(({ procedure, key, atMs }) => [procedure, `runs for ${escapeBytes(key)} at ${time(atMs)}`]),
    ...cancelledTimers.map(({ name }) => [`timer ${escapeBytes(name)}`, "cancelled"]),
  ];
  return (
    <>
      {failure ? (
        <Notice tone="bad">
          {failure.message} <code>{failure.reason}</code>
        </Notice>
      ) : (
        <Notice tone="good">
          Version {String(libraryVersion)} returns <code>{show(value)}</code>
        </Notice>
      )}
      <Table
        label="Writes"
        rows={writes}
        empty={<p class="muted">It would write nothing.</p>}
        columns={[
          ["Would write", ([name]) => name, "data"],
          ["Value", ([, text]) => text, "data"],
        ]}
      />
      <Table
        label="Trace"
        rows={steps}
        empty={null}
        columns={[
          ["Step", ({ operation }) => operation, "narrow"],
          ["Details", ({ key, text }) => [...new Set([escapeBytes(key), text])].join(" "), "data"],
          ["Took", ({ tookUs }) => duration(Number(tookUs) / 1000), "number"],
        ]}
      />
    </>
  );
}
