// What the cluster is doing by itself.
import { Backups as BackupsService } from "cirrus-db/v1/backups";
import { Cluster, type Move, type StatusResponse } from "cirrus-db/v1/cluster";
import { Badge, Empty, Loaded, Notice, Prose } from "../components/feedback";
import { Table } from "../components/table";
import { capitalized, duration, size, time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";
import { isUpgrading, versions } from "../status";

const PAUSE_MS = 2000;

export function Upgrade({ status }: { status: StatusResponse }) {
  const { nodes, featureLevel } = status;
  const known = nodes.flatMap((node) => node.details ?? []);
  const newest = known.find(({ version }) => version === versions(status).at(-1));
  const upgraded = known.filter(({ version }) => version === newest?.version).length;
  if (newest === undefined || !isUpgrading(status)) return null;
  return (
    <Notice tone="info">
      Upgrade: {upgraded} of {nodes.length} nodes run version {newest.version}. The cluster is at feature level {featureLevel} of{" "}
      {newest.featureLevelMax}.
      {upgraded === nodes.length && (
        <Prose text=" Once you trust this version, `cirrus upgrade finalize` switches on its features. You cannot go back after that." />
      )}
      <progress aria-label="Upgraded nodes" value={upgraded} max={nodes.length} />
    </Notice>
  );
}

function describe({ shardId, fromNodeId, toNodeId, bytes }: Move): string {
  if (!toNodeId) return `Shard ${shardId} leaves node ${fromNodeId}`;
  return `Shard ${shardId} ${fromNodeId ? `moves from node ${fromNodeId}` : "is copied"} to node ${toNodeId} (${size(bytes)})`;
}

export function Plan() {
  const plan = useQuery(async (signal) => (await db.raw.send(Cluster.method.getPlan, {}, { signal })).plan!, [], PAUSE_MS);
  return (
    <Loaded query={plan}>
      {({ moves, splits, obstacles, secondsLeft }) => (
        <>
          {obstacles.map((text) => (
            <Notice tone="warning">
              <Prose text={capitalized(text)} />
            </Notice>
          ))}
          {secondsLeft > 0 && <p class="muted">The moves will take about {duration(1000 * Number(secondsLeft))}.</p>}
          <Table
            label="Moves and splits"
            empty={<p class="muted">No shard is moving or splitting.</p>}
            rows={[
              ...moves.map((move) => ({ ...move, text: describe(move) })),
              ...splits.map((split) => ({ ...split, text: `Shard ${split.shardId} splits off shard ${split.newShardId}` })),
            ]}
            columns={[
              ["State", ({ running }) => <Badge tone={running ? "info" : "neutral"}>{running ? "Running" : "Planned"}</Badge>, "narrow"],
              ["Step", ({ text }) => text],
              ["Reason", ({ reason }) => reason],
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

export function Events() {
  const events = useQuery((signal) => db.raw.send(Cluster.method.listEvents, {}, { signal }), [], PAUSE_MS);
  return (
    <Loaded query={events}>
      {({ events }) => (
        <Table
          label="Events"
          rows={events.slice(-50).reverse()}
          empty={null}
          columns={[
            ["Time", ({ atMs }) => time(atMs), "narrow"],
            ["Event", ({ text }) => <Prose text={capitalized(text)} />],
          ]}
        />
      )}
    </Loaded>
  );
}

export function Backups() {
  const status = useQuery((signal) => db.raw.send(BackupsService.method.getBackupStatus, {}, { signal }), [], PAUSE_MS);
  return (
    <Loaded query={status}>
      {({ targets, recent }) => (
        <>
          {targets.length === 0 && (
            <Empty title="The cluster has no archive">
              After `cirrus backup create DIRECTORY`, any user can be restored to any later moment.
            </Empty>
          )}
          {targets.map((target) => (
            <>
              <p class="muted">
                <code>{target.url}</code> {target.archivedUntilMs > 0 && `has every change until ${time(target.archivedUntilMs)}.`}
              </p>
              {target.running > 0 && (
                <label>
                  Backup {String(target.running)} has copied {size(target.copiedBytes)}
                  <progress value={Number(target.copiedBytes)} max={Number(target.totalBytes) || 1} />
                </label>
              )}
              {target.problems.map((text) => (
                <Notice tone="bad">
                  <Prose text={text} />
                </Notice>
              ))}
            </>
          ))}
          <Table
            label="Recent backups"
            rows={recent.toReversed()}
            empty={null}
            columns={[
              ["Time", ({ atMs }) => time(atMs), "narrow"],
              ["Backup", ({ number, automatic }) => `${number}${automatic ? " (automatic)" : ""}`],
              ["Size", ({ bytes }) => size(bytes), "number"],
              ["New", ({ newBytes }) => size(newBytes), "number"],
            ]}
          />
        </>
      )}
    </Loaded>
  );
}
