import { Cause, type Change, Changes } from "cirrus-db/v1/changes";
import { useState } from "preact/hooks";
import { escapeBytes, escapeText, unescapeBytes } from "../bytes";
import { Badge, Empty, Loaded, Notice, Requires } from "../components/feedback";
import { Field, Form, Select } from "../components/form";
import { Card } from "../components/layout";
import { time, words } from "../format";
import { TAIL_LENGTH, useTail } from "../requests";
import { db, nodeTimeMs } from "../session";
import { summary } from "./collection";
import { type PastMoment, Restore } from "./restore";

const PERIODS = [
  ["1", "Last hour"],
  ["24", "Last day"],
  ["168", "Last week"],
  ["720", "Last 30 days"],
] as const;
const LINES_MAX = 5;

/** Keeps only what is shown, since a change may have megabytes. */
function summarize(change: Change) {
  const { address, atMs, procedure, libraryVersion } = change;
  const lines = [
    ...change.keys
      .slice(0, LINES_MAX)
      .map(({ pair, removed }) => `${escapeBytes(pair!.key)} ${removed ? "removed" : `= ${summary(pair!, 60)}`}`),
    ...change.databases
      .slice(0, LINES_MAX)
      .map(({ database, removed }) => `database ${escapeText(database!.dbname)}${removed ? " removed" : ""}`),
  ];
  const omitted = change.keys.length + change.databases.length - lines.length;
  const by = procedure ? procedure.replace(".", `@${libraryVersion}.`) : words(Cause[change.cause]);
  const before: PastMoment = {
    id: `${address!.shardId}/${address!.index}/${address!.number}`,
    label: `just before ${by} at ${time(atMs)}`,
    moment: { atMs: atMs - 1n, before: address },
  };
  return {
    atMs,
    by,
    before,
    caller: change.caller,
    isShared: change.transactionId !== 0n && change.cause !== Cause.RESTORE,
    lines: omitted > 0 ? [...lines, `and ${omitted} more`] : lines,
  };
}

export function Timeline({ user }: { user: string }) {
  const [hours, setHours] = useState("1");
  const [beginsAtMs, setBeginsAtMs] = useState(0n);
  const [chosen, choose] = useState<PastMoment>();
  const [restored, setRestored] = useState<string>();
  const changes = useTail(
    async function* (signal) {
      const start = { case: "sinceMs", value: BigInt((await nodeTimeMs()) - Number(hours) * 3_600_000) } as const;
      setBeginsAtMs(0n);
      for await (const message of db.raw.stream(Changes.method.follow, { user: unescapeBytes(user), start }, { signal })) {
        if (message.beginsAtMs) setBeginsAtMs(message.beginsAtMs);
        yield message.changes.map(summarize);
      }
    },
    [hours],
  );
  const chooseTime = (text: string) =>
    choose({ id: text, label: time(Date.parse(text)), moment: { atMs: BigInt(Math.max(1, Date.parse(text))) } });
  const finish = (report: string) => {
    setRestored(report);
    choose(undefined);
  };
  return (
    <div class="columns">
      <Card title="Changes" actions={<Select label="Period" value={hours} options={PERIODS} onChange={setHours} />}>
        <Loaded query={changes}>
          {(changes) =>
            changes.length === 0 ? (
              <Empty title="No changes in this period">New ones appear here as they happen.</Empty>
            ) : (
              <ol class="timeline">
                {changes.map(({ atMs, by, before, caller, isShared, lines }) => (
                  <li key={before.id}>
                    <button aria-pressed={before.id === chosen?.id} onClick={() => choose(before)}>
                      <span class="row">
                        <strong>{by}</strong>
                        {isShared && <Badge tone="info">across shards</Badge>}
                        <span class="muted">
                          {time(atMs)}
                          {caller && ` · ${caller}`}
                        </span>
                      </span>
                      {lines.map((line) => (
                        <span class="data">{line}</span>
                      ))}
                    </button>
                  </li>
                ))}
              </ol>
            )
          }
        </Loaded>
        {changes.data?.length === TAIL_LENGTH && (
          <p class="muted">
            These are the last {TAIL_LENGTH}. <code>cirrus history</code> lists more.
          </p>
        )}
        {beginsAtMs > 0 && <p class="muted">The history begins at {time(beginsAtMs)}.</p>}
      </Card>
      <Card title="Compare and restore">
        <Requires right="backup">
          <Form class="row bottom" onSubmit={(field) => chooseTime(field("moment"))}>
            <Field label="Any moment" name="moment" type="datetime-local" step={1} required />
            <button>Compare</button>
          </Form>
          {chosen ? (
            <Restore key={chosen.id} user={user} past={chosen} onRestored={finish} />
          ) : restored ? (
            <Notice tone="good">{restored}</Notice>
          ) : (
            <Empty title="Choose a change, or a moment">
              A dry run then shows how the user's data differed. Nothing changes until you confirm.
            </Empty>
          )}
        </Requires>
      </Card>
    </div>
  );
}
