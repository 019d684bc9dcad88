import { Procedures, type TestLibraryResponse } from "cirrus-db/v1/procedures";
import { utf8 } from "../bytes";
import { Badge, Empty, Failure, Notice } from "../components/feedback";
import { Card } from "../components/layout";
import { useDraft } from "../draft";
import { duration } from "../format";
import { useAction } from "../requests";
import { db } from "../session";
import { LuaEditor } from "./lua-editor";

const template = (name: string) => `-- Each function whose name begins with test runs on its own empty shards.

function test_adds_to_what_is_stored()
    kv.put("visits", 40)
    expect.equal(call("${name}.add", "visits", 2), 42)
end
`;

export function Tests({ name, source }: { name: string; source: string }) {
  const [tests = template(name), setTests] = useDraft(`tests.${name}`);
  const run = useAction(() =>
    db.raw.send(Procedures.method.testLibrary, { name, source: utf8(source), tests: utf8(tests) }, { timeoutMs: 30_000 }),
  );
  const actions = (
    <>
      <a download={`${name}_test.lua`} href={`data:text/plain;charset=utf-8,${encodeURIComponent(tests)}`}>
        Download
      </a>
      <button class="primary" aria-busy={run.isRunning} onClick={() => run.run()}>
        Run the tests
      </button>
    </>
  );
  return (
    <div class="columns wide-first">
      <Card title={`${name}_test.lua`} actions={actions}>
        <LuaEditor isTest value={tests} onChange={setTests} onRun={run.run} />
        <p class="muted">
          Only this tab keeps the tests. Download them for <code>cirrus test</code>.
        </p>
      </Card>
      <Card title="Results">
        <Failure error={run.error} />
        {run.result ? (
          <Results response={run.result} />
        ) : (
          <Empty title={run.isRunning ? "Running…" : "No results"}>
            Tests use the source in the editor, saved or not, and touch no real data.
          </Empty>
        )}
      </Card>
    </div>
  );
}

function Results({ response: { results, problem } }: { response: TestLibraryResponse }) {
  const failed = results.filter(({ passed }) => !passed).length;
  if (results.length === 0 && !problem)
    return (
      <Notice tone="warning">
        No function's name begins with <code>test</code>.
      </Notice>
    );
  return (
    <>
      <Notice tone={failed > 0 || problem ? "bad" : "good"}>
        {results.length - failed} passed, {failed} failed.{problem && ` The run was stopped: ${problem}.`}
      </Notice>
      {results.map(({ name, passed, tookUs, message, line, expected, actual, output }) => {
        const details = [
          message && (line ? `line ${line}: ${message}` : message),
          expected && `expected: ${expected}`,
          actual && `actual:   ${actual}`,
          ...output,
        ].filter(Boolean);
        return (
          <>
            <div class="row">
              <Badge tone={passed ? "good" : "bad"}>{passed ? "ok" : "failed"}</Badge>
              <span class="data">{name || "the file"}</span>
              <span class="muted">{duration(Number(tookUs) / 1000)}</span>
            </div>
            {details.length > 0 && <pre>{details.join("\n")}</pre>}
          </>
        );
      })}
    </>
  );
}
