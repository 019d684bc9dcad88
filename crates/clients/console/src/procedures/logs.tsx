import { LogLevel, Procedures } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import { escapeBytes, utf8 } from "../bytes";
import { Badge, Empty, Loaded, Notice, type Tone } from "../components/feedback";
import { Select } from "../components/form";
import { Card } from "../components/layout";
import { Name } from "../components/name";
import { Table } from "../components/table";
import { time, words } from "../format";
import { TAIL_LENGTH, useTail } from "../requests";
import { db } from "../session";

const TONES = new Map<LogLevel, Tone>([
  [LogLevel.DEBUG, "neutral"],
  [LogLevel.INFO, "info"],
  [LogLevel.WARN, "warning"],
  [LogLevel.ERROR, "bad"],
]);
const LEVELS = Array.from(TONES.keys(), (level) => [String(level), words(LogLevel[level])] as const);

/** An empty name stands for all libraries. */
export function Logs({ library }: { library: string }) {
  const [level, setLevel] = useState(String(LogLevel.DEBUG));
  const [gaps, setGaps] = useState<Record<string, string>>({});
  const note = (nodeId: bigint, problem: string) => setGaps((known) => ({ ...known, [String(nodeId)]: problem }));
  const lines = useTail(
    async function* (signal) {
      const request = { library, level: Number(level), follow: true, last: TAIL_LENGTH };
      for await (const { event } of db.raw.stream(Procedures.method.followLogs, request, { signal })) {
        if (event.case === "node") note(event.value.nodeId, event.value.problem);
        if (event.case === "dropped") note(event.value.nodeId, "there were too many");
        yield event.case === "line" ? [event.value] : [];
      }
    },
    [level],
  );
  return (
    <Card title="Logs" actions={<Select label="From level" value={level} options={LEVELS} onChange={setLevel} />}>
      {Object.entries(gaps).map(
        ([nodeId, problem]) =>
          problem && (
            <Notice tone="warning">
              Lines of node {nodeId} are missing: {problem}
            </Notice>
          ),
      )}
      <Loaded query={lines}>
        {(lines) => (
          <Table
            label="Logs"
            rows={lines}
            empty={<Empty title="No lines">What procedures pass to `log.info` appears here as they run.</Empty>}
            columns={[
              ["Time", ({ timeMs }) => time(timeMs), "narrow"],
              ["Level", ({ level }) => <Badge tone={TONES.get(level)}>{words(LogLevel[level])}</Badge>, "narrow"],
              ["Procedure", (line) => <Name text={`${line.library}@${line.libraryVersion}.${line.function}`} />, "narrow"],
              ["Text", ({ text }) => escapeBytes(utf8(text)), "data"],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
