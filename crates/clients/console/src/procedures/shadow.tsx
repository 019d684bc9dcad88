import {
  type GetShadowResponse,
  Projects,
  type Shadow,
  type ShadowFunctionReport,
  ShadowOutcome,
  type ShadowVerdict,
} from "cirrus-db/v1/projects";
import { escapeBytes, escapeText, utf8 } from "../bytes";
import { Badge, Empty, Loaded, Notice, type Tone } from "../components/feedback";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { count, shortDuration, sum, time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";
import { Changes } from "./changes";

/** How a project's latest shadow compares with the active release. */
export function LatestShadow({ project }: { project: string }) {
  const report = useQuery((signal) => db.raw.send(Projects.method.getShadow, { project }, { signal }), [project], 3000);
  return (
    <Card title={`Shadow of ${project}`}>
      <Loaded query={report}>{(data) => <Report report={data} />}</Loaded>
    </Card>
  );
}

function Report({ report: { shadow, functions, gaps, verdict } }: { report: GetShadowResponse }) {
  if (!shadow) return <Empty title="No shadow">A shadow tries a release on live calls, without any effect.</Empty>;
  return (
    <>
      <Summary shadow={shadow} />
      <Changes plan={shadow.plan!} />
      {/* A verdict has the gaps among its reasons. */}
      {verdict ? <Verdict verdict={verdict} /> : gaps.map((gap) => <Notice tone="warning">{gap}</Notice>)}
      <Table
        label="Shadow report"
        rows={functions}
        empty={<Empty title="No compared calls on record" />}
        columns={[
          ["Function", ({ procedure }) => escapeText(procedure), "data"],
          ["Equal", ({ equal }) => count(equal), "number"],
          ["Different", (report) => differentCalls(report, shadow), "number"],
          ["Failed", ({ failed }) => highlighted(failed, "bad"), "number"],
          ["Slower", ({ slower }) => highlighted(slower, "warning"), "number"],
          ["Skipped for load", ({ skippedForLoad }) => count(skippedForLoad), "number"],
          ["Not comparable", ({ skippedIncomparable }) => count(skippedIncomparable), "number"],
          ["Mean CPU time", meanCpuTimes, "number"],
        ]}
      />
      {functions.some(({ different, failed }) => different + failed > 0) && <Examples functions={functions} />}
    </>
  );
}

function Summary({ shadow: { running, percent, startedAtMs, startedBy, endsAtMs } }: { shadow: Shadow }) {
  return (
    <p>
      {running ? <Badge tone="info">running</Badge> : <Badge>ended</Badge>} On {percent} % of the calls, from {time(startedAtMs)} until{" "}
      {time(endsAtMs)}.{startedBy && ` Started by ${escapeText(startedBy)}.`}
    </p>
  );
}

function Verdict({ verdict: { outcome, reasons, unseenFunctions, isFinal } }: { verdict: ShadowVerdict }) {
  let tone: Tone = "info";
  let name = "pending";
  if (outcome === ShadowOutcome.PASSED) {
    tone = "good";
    name = "passed";
  } else if (outcome === ShadowOutcome.FAILED) {
    tone = "bad";
    name = "failed";
  }

  return (
    <>
      <Notice tone={tone}>
        <strong>{`${isFinal ? "Verdict" : "Verdict so far"}: ${name}`}</strong>
        {reasons.map((reason) => (
          <div>{escapeText(reason)}</div>
        ))}
      </Notice>
      {unseenFunctions.length > 0 && (
        <Notice tone="warning">{`The shadow has seen no call of ${escapeText(unseenFunctions.join(", "))} succeed.`}</Notice>
      )}
    </>
  );
}

function differentCalls({ procedure, different }: ShadowFunctionReport, { acceptedFunctions }: Shadow) {
  return acceptedFunctions.includes(procedure) ? `${count(different)} (accepted)` : highlighted(different, "bad");
}

const highlighted = (calls: bigint, tone: Tone) => (calls > 0 ? <Badge tone={tone}>{count(calls)}</Badge> : "0");

function meanCpuTimes({ equal, different, failed, activeCpuUs, candidateCpuUs }: ShadowFunctionReport): string {
  const compared = sum([equal, different, failed]);
  const mean = (totalUs: bigint) => shortDuration(Number(totalUs) / compared / 1000);
  return compared > 0 ? `${mean(activeCpuUs)} → ${mean(candidateCpuUs)}` : "–";
}

function Examples({ functions }: { functions: ShadowFunctionReport[] }) {
  const examples = functions.flatMap(({ procedure, examples }) => examples.map((example) => ({ ...example, procedure })));
  const rows = examples.flatMap((example) => example.differences.map((difference) => ({ ...difference, example })));
  const escaped = (text: string) => escapeBytes(utf8(text));
  return (
    <Table
      label="Examples of differences"
      rows={rows}
      empty={<p class="muted">There are no examples to show. Only those who may read all users' keys and databases see any.</p>}
      columns={[
        ["Time", ({ example }) => time(example.atMs), "narrow"],
        ["Call", ({ example }) => escaped(example.procedure + example.call), "data"],
        ["Differs in", ({ subject }) => escaped(subject), "data"],
        ["Active", ({ active }) => escaped(active), "data"],
        ["Candidate", ({ candidate }) => escaped(candidate), "data"],
      ]}
    />
  );
}
