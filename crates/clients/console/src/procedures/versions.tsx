import { unifiedMergeView } from "@codemirror/merge";
import { Cluster } from "cirrus-db/v1/cluster";
import { type LibraryActivation, type ListLibraryVersionsResponse } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import { Editor } from "../components/editor";
import { Empty, Loaded, MissingNodes } from "../components/feedback";
import { Select } from "../components/form";
import { Card, Stat } from "../components/layout";
import { count, counted, rounded, sum, time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";
import { loadSource, lua } from "./lua";
import { ReleasesOf } from "./releases";

export function Versions({ name, library, onChange }: { name: string; library: ListLibraryVersionsResponse; onChange: () => void }) {
  const { versions, activation, project } = library;
  return (
    <>
      {activation && activation.activeVersion > 0 && <ErrorRates name={name} activation={activation} />}
      <Card title={`Releases of ${project}`}>
        <ReleasesOf key={project} project={project} onChange={onChange} />
      </Card>
      {versions.length > 1 && (
        <Difference key={versions.length} name={name} versions={versions.map(({ version }) => String(version)).reverse()} />
      )}
    </>
  );
}

/** Both versions are counted over the same time: since a release last changed the library, as far as the nodes remember. */
function ErrorRates({ name, activation }: { name: string; activation: LibraryActivation }) {
  const { activeVersion, canaryVersion, activatedAtMs: sinceMs } = activation;
  const metrics = useQuery((signal) => db.raw.send(Cluster.method.getMetrics, { library: name, sinceMs }, { signal }), [sinceMs], 2000);
  return (
    <Loaded query={metrics}>
      {({ samples, unreachableNodeIds }) => {
        const rate = (label: string, version: bigint) => {
          const counts = samples.flatMap(({ calls }) => calls).filter((one) => one.version === version);
          const [calls, failures] = [sum(counts.map((one) => one.calls)), sum(counts.map((one) => one.failures))];
          return (
            <Stat label={`${label}: version ${version}`} value={calls > 0 ? `${rounded((100 * failures) / calls)} % errors` : "No calls"}>
              {count(failures)} of {counted(calls, "call")} failed since {time(samples[0]?.atMs ?? sinceMs)}
            </Stat>
          );
        };
        return (
          <>
            <div class="tiles">
              {rate("Active", activeVersion)}
              {canaryVersion > 0 && rate("Canary", canaryVersion)}
            </div>
            <MissingNodes ids={unreachableNodeIds} />
          </>
        );
      }}
    </Loaded>
  );
}

function Difference({ name, versions }: { name: string; versions: string[] }) {
  const [from, setFrom] = useState(versions[1]!);
  const [to, setTo] = useState(versions[0]!);
  const sources = useQuery(
    async (signal) => {
      const [original, value] = await Promise.all([loadSource(name, BigInt(from), signal), loadSource(name, BigInt(to), signal)]);
      return original === value
        ? null
        : {
            value,
            extension: [lua, unifiedMergeView({ original, mergeControls: false, syntaxHighlightDeletions: false, collapseUnchanged: {} })],
          };
    },
    [from, to],
  );
  return (
    <Card
      title="Difference"
      actions={
        <>
          <Select label="From" value={from} options={versions} onChange={setFrom} />
          <Select label="To" value={to} options={versions} onChange={setTo} />
        </>
      }
    >
      <Loaded query={sources}>
        {(shown) => (shown ? <Editor label="Difference" {...shown} /> : <Empty title="The sources are the same" />)}
      </Loaded>
    </Card>
  );
}
