// Lua for the editor: colours, completion, and the node's lint.
import { type CompletionContext, ifNotIn } from "@codemirror/autocomplete";
import { StreamLanguage } from "@codemirror/language";
import { lua as mode } from "@codemirror/legacy-modes/mode/lua";
import { type Diagnostic, linter, lintGutter } from "@codemirror/lint";
import type { Extension, Text } from "@codemirror/state";
import { type Library, type LintWarning, Procedures } from "cirrus-db/v1/procedures";
import types from "../../../../tools/lua-tools/src/types.d.luau";
import { textIfValid, utf8 } from "../bytes";
import { db } from "../session";

export const lua = StreamLanguage.define(mode);

/** The functions in the definitions that other editors get from `cirrus proc types`. */
const functions = [
  ...Array.from(types.matchAll(/^declare function (\w+)(.*)/gm), ([, label, detail]) => ({ label: label!, detail })),
  ...[...types.matchAll(/^declare (\w+): \{$([^]*?)^\}/gm)].flatMap(([, table, body]) =>
    Array.from(body!.matchAll(/^ +(\w+): (.*),$/gm), ([, name, detail]) => ({ label: `${table}.${name}`, detail })),
  ),
];

/** Only by their beginning. A fuzzy match would turn "end" and Enter into "send". */
function complete(context: CompletionContext) {
  const { from, text } = context.matchBefore(/[\w.]*/)!;
  return text.length < 3 && !context.explicit ? null : { from, options: functions.filter(({ label }) => label.startsWith(text)) };
}

const completion = lua.data.of({ autocomplete: ifNotIn(["comment", "string"], complete) });

function diagnostic(text: Text, { line, column, code, message }: LintWarning): Diagnostic {
  const { from, to } = text.line(Math.min(Math.max(line, 1), text.lines));
  return {
    from: Math.min(from + Math.max(column - 1, 0), to),
    to,
    message,
    source: code,
    severity: code === "syntax-error" ? "error" : "warning",
  };
}

/** `onProblems` gets the same as the editor's marks, for those who use no pointer. */
export function lintedLua(isTest: boolean, onProblems: (problems: string[]) => void): Extension {
  const lint = linter(
    async ({ state }) => {
      try {
        const { warnings } = await db.raw.send(Procedures.method.lintLibrary, { source: utf8(state.sliceDoc()), isTest });
        onProblems(warnings.map(({ line, message }) => `Line ${line}: ${message}`));
        return warnings.map((warning) => diagnostic(state.doc, warning));
      } catch (error) {
        onProblems([`Not linted: ${(error as Error).message}`]);
        return [];
      }
    },
    { delay: 400 },
  );
  return [lua, completion, lint, lintGutter()];
}

/** A release removes a library by storing a version without functions. */
export const isRemoved = (library: Library) => library.functions.length === 0;

export async function loadSource(name: string, version: bigint, signal: AbortSignal): Promise<string> {
  const source = textIfValid((await db.raw.send(Procedures.method.getLibrary, { name, version }, { signal })).source);
  if (source === undefined) throw new Error(`The source of ${name}@${version} is not UTF-8.`);
  return source;
}
