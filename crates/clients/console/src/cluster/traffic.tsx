import { Cluster, type GetMetricsResponse } from "cirrus-db/v1/cluster";
import { Chart } from "../components/chart";
import { Loaded, MissingNodes } from "../components/feedback";
import { duration, rounded } from "../format";
import { quantileMs } from "../latency";
import { useQuery } from "../requests";
import { db } from "../session";

export function Traffic() {
  const metrics = useQuery((signal) => db.raw.send(Cluster.method.getMetrics, {}, { signal }), [], 2000);
  return <Loaded query={metrics}>{(data) => <Charts metrics={data} />}</Loaded>;
}

function Charts({ metrics }: { metrics: GetMetricsResponse }) {
  // The last sample may still lack some nodes.
  const samples = metrics.samples.slice(0, -1);
  const timesMs = samples.map((sample) => Number(sample.atMs));
  const rates = (field: "requests" | "serverErrors" | "clientErrors") =>
    samples.map((sample) => (1000 * Number(sample[field])) / Number(metrics.intervalMs));
  const latencies = (share: number) => samples.map((sample) => quantileMs(sample.latencyCounts, share));
  return (
    <>
      <div class="tiles">
        <Chart
          title="Requests a second"
          timesMs={timesMs}
          format={rounded}
          series={[{ label: "total", colour: "blue", values: rates("requests") }]}
        />
        <Chart
          title="Latency"
          timesMs={timesMs}
          format={duration}
          series={[
            { label: "p50", colour: "blue", values: latencies(0.5) },
            { label: "p99", colour: "violet", values: latencies(0.99) },
          ]}
        />
        <Chart
          title="Errors a second"
          timesMs={timesMs}
          format={rounded}
          series={[
            { label: "server", colour: "red", values: rates("serverErrors") },
            { label: "client", colour: "amber", values: rates("clientErrors") },
          ]}
        />
      </div>
      <MissingNodes ids={metrics.unreachableNodeIds} />
    </>
  );
}
