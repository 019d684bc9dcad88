import { Cluster, type GetMetricsResponse, type MetricsSample } from "cirrus-db/v1/cluster";
import { escapeText } from "../bytes";
import { Empty, Loaded, MissingNodes } from "../components/feedback";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { count, rounded, shortDuration, sum } from "../format";
import { quantileMs } from "../latency";
import { useQuery } from "../requests";
import { db } from "../session";

interface Totals {
  procedure: string;
  calls: number;
  failures: number;
  latencyCounts: bigint[];
}

/** The rate, errors and latency of each function that has run in the last minute. */
export function Functions() {
  const metrics = useQuery((signal) => db.raw.send(Cluster.method.getMetrics, { withFunctions: true }, { signal }), [], 2000);
  return (
    <Card title="Calls in the last minute">
      <Loaded query={metrics}>{(data) => <Figures metrics={data} />}</Loaded>
    </Card>
  );
}

function Figures({ metrics }: { metrics: GetMetricsResponse }) {
  // The last sample may still lack some nodes.
  const samples = metrics.samples.slice(0, -1);
  const seconds = (samples.length * Number(metrics.intervalMs)) / 1000;
  return (
    <>
      <Table
        label="Calls by function"
        rows={totalsByFunction(samples)}
        empty={<Empty title="No calls">A call shows here after a few seconds.</Empty>}
        columns={[
          ["Function", ({ procedure }) => escapeText(procedure), "data"],
          ["Calls", ({ calls }) => count(calls), "number"],
          ["Calls a second", ({ calls }) => rounded(calls / seconds), "number"],
          ["Errors", ({ failures }) => count(failures), "number"],
          ["Error rate", ({ calls, failures }) => `${rounded((100 * failures) / calls)} %`, "number"],
          ["Latency p50", (totals) => latency(totals, 0.5), "number"],
          ["Latency p99", (totals) => latency(totals, 0.99), "number"],
        ]}
      />
      <MissingNodes ids={metrics.unreachableNodeIds} />
    </>
  );
}

/** Ordered by name, so that the rows keep their places. */
function totalsByFunction(samples: MetricsSample[]): Totals[] {
  const byName = new Map<string, Totals>();
  for (const counts of samples.flatMap(({ functions }) => functions)) {
    const procedure = `${counts.library}.${counts.function}`;
    const totals = byName.get(procedure) ?? { procedure, calls: 0, failures: 0, latencyCounts: [] };
    totals.calls += sum(counts.latencyCounts);
    totals.failures += Number(counts.failures);
    for (const [bucket, calls] of counts.latencyCounts.entries()) {
      totals.latencyCounts[bucket] = (totals.latencyCounts[bucket] ?? 0n) + calls;
    }
    byName.set(procedure, totals);
  }
  // A failure can be in the sample after that of its call.
  const called = [...byName.values()].filter(({ calls }) => calls > 0);
  return called.sort((one, other) => one.procedure.localeCompare(other.procedure));
}

function latency({ latencyCounts }: Totals, share: number): string {
  const ms = quantileMs(latencyCounts, share);
  return ms === null ? "–" : shortDuration(ms);
}
