import { unifiedMergeView } from "@codemirror/merge";
import { Cluster } from "cirrus-db/v1/cluster";
import { type Library, type LibraryActivation, type ListLibraryVersionsResponse, Procedures } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import { DialogButton } from "../components/dialog";
import { Editor } from "../components/editor";
import { Badge, Empty, Loaded, MissingNodes } from "../components/feedback";
import { Field, Select } from "../components/form";
import { Card, Stat } from "../components/layout";
import { Table } from "../components/table";
import { count, counted, rounded, size, sum, time } from "../format";
import { useQuery } from "../requests";
import { db, useSession } from "../session";
import { loadSource, lua } from "./lua";

export function Versions({ name, library, onChange }: { name: string; library: ListLibraryVersionsResponse; onChange: () => void }) {
  const activatedBy = useSession().identity.caller;
  const { versions, activation, previous } = library;
  const { activeVersion = 0n, canaryVersion = 0n } = activation ?? {};
  const activate = (version: bigint, canaryPercent: number) =>
    db.raw.send(Procedures.method.activateLibrary, { name, version, canaryPercent, activatedBy }).then(onChange);
  const rollBack = async () => {
    // A rollback undoes whatever came last. If a colleague was quicker, it would go back two steps.
    const now = await db.raw.send(Procedures.method.listLibraryVersions, { name });
    if (now.activation?.activatedAtMs !== activation?.activatedAtMs)
      throw new Error("Somebody has changed the active version meanwhile. Close this, and look again.");
    await db.raw.send(Procedures.method.rollbackLibrary, { name, activatedBy });
    onChange();
  };
  // As on the node, activations that only began or ended a canary do not count.
  const target = canaryVersion ? activeVersion : previous.find((one) => one.activeVersion !== activeVersion)?.activeVersion;
  const rollback = (
    <span hidden={!target}>
      <DialogButton label="Roll back" title={`Roll ${name} back?`} confirm={`Return to version ${target}`} onConfirm={rollBack}>
        <p>
          Version {String(canaryVersion || activeVersion)} will run no more calls. What it has written stays:{" "}
          <code>
            cirrus restore-user --changed-by {name}@{String(canaryVersion || activeVersion)}
          </code>{" "}
          undoes that.
        </p>
      </DialogButton>
    </span>
  );
  const actions = ({ version }: Library) =>
    version !== activeVersion && (
      <>
        <DialogButton
          label="Canary"
          look="link"
          title={`Make version ${version} a canary`}
          confirm="Start the canary"
          onConfirm={(field) => activate(version, Number(field("percent")))}
        >
          <Field
            label="Percent of the users"
            name="percent"
            type="number"
            min={1}
            max={99}
            defaultValue="10"
            required
            hint="Their calls run this version, on real data."
          />
        </DialogButton>
        <DialogButton
          label="Activate"
          look="link"
          title={`Activate version ${version}?`}
          confirm="Activate it"
          onConfirm={() => activate(version, 0)}
        >
          <p>All calls of {name} will run it.</p>
        </DialogButton>
      </>
    );
  return (
    <>
      {activation && activeVersion > 0 && <ErrorRates name={name} activation={activation} />}
      <Card title="Versions" actions={rollback}>
        <Table
          label="Versions"
          rows={versions.toReversed()}
          keyOf={({ version }) => String(version)}
          columns={[
            [
              "Version",
              ({ version }) => (
                <>
                  {String(version)} {version === activeVersion && <Badge tone="good">active</Badge>}
                  {version === canaryVersion && <Badge tone="warning">canary</Badge>}
                </>
              ),
              "narrow",
            ],
            ["Uploaded", ({ uploadedAtMs }) => time(uploadedAtMs), "narrow"],
            ["By", ({ uploadedBy }) => uploadedBy || "–", "data"],
            ["Size", ({ sourceBytes }) => size(sourceBytes), "number"],
            ["Actions", actions, "actions"],
          ]}
        />
      </Card>
      {versions.length > 1 && (
        <Difference key={versions.length} name={name} versions={versions.map(({ version }) => String(version)).reverse()} />
      )}
    </>
  );
}

/** Both versions are counted over the same time: since the last activation, as far as the nodes remember. */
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
