import { NodeState, type NodeStatus, type ShardStatus, type StatusResponse } from "cirrus-db/v1/cluster";
import { useState } from "preact/hooks";
import { escapeBytes } from "../bytes";
import { Badge, type Tone } from "../components/feedback";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { capitalized, count, rounded, size, words } from "../format";
import { href } from "../route";

/** With more shards, their squares are too small for numbers. */
const NUMBERED_SHARDS_MAX = 40;
const ROLES = ["leader", "follower", "learner", "unavailable"] as const;

export function ClusterMap({ status, isOutdated }: { status: StatusResponse; isOutdated: boolean }) {
  const [showsTable, setShowsTable] = useState(false);
  const zones = [...new Set(status.nodes.map((node) => node.zone))].sort();
  const actions = (
    <>
      {ROLES.map((role) => (
        <span class="legend">
          <i class={role} />
          {role}
        </span>
      ))}
      <button class="link" aria-expanded={showsTable} onClick={() => setShowsTable(!showsTable)}>
        List of shards
      </button>
    </>
  );
  return (
    <Card title="Nodes and shards" actions={actions}>
      <div class="tiles">
        {zones.map((zone) => (
          <div class="zone" key={zone}>
            {zones.some(Boolean) && <p class="muted">{zone ? `Zone ${zone}` : "No zone"}</p>}
            <div class="tiles">
              {status.nodes
                .filter((node) => node.zone === zone)
                .map((node) => (
                  <Node
                    key={String(node.nodeId)}
                    node={node}
                    shards={status.shards}
                    state={stateOf(node, isOutdated ? status.answeringNodeId : undefined)}
                  />
                ))}
            </div>
          </div>
        ))}
      </div>
      {showsTable && <Shards shards={status.shards} />}
    </Card>
  );
}

function stateOf(node: NodeStatus, silentId: bigint | undefined): [Tone, string] {
  if (silentId !== undefined) return node.nodeId === silentId ? ["bad", "Unreachable"] : ["neutral", "Unknown"];
  if (node.details === undefined) return ["bad", node.state === NodeState.DEAD ? "Dead" : "Unreachable"];
  if (node.diskFailed) return ["bad", "Disk failed"];
  if (node.state > NodeState.ACTIVE) return ["info", capitalized(words(NodeState[node.state]))];
  if (node.diskLow) return ["warning", "Disk nearly full"];
  return node.details.notReady ? ["warning", "Not ready"] : ["good", "Up"];
}

function Node({ node, shards, state: [tone, state] }: { node: NodeStatus; shards: ShardStatus[]; state: [Tone, string] }) {
  const { nodeId, details } = node;
  const held = shards.filter((shard) => [shard.voters, shard.learners, shard.lostVoters].some((ids) => ids.includes(nodeId)));
  const roleIn = (shard: ShardStatus): (typeof ROLES)[number] => {
    const lacksLeader = shard.leaderNodeId === 0n && !shard.electing;
    if (tone === "bad" || lacksLeader || shard.lostVoters.includes(nodeId)) return "unavailable";
    return shard.leaderNodeId === nodeId ? "leader" : shard.voters.includes(nodeId) ? "follower" : "learner";
  };
  const isDense = shards.length > NUMBERED_SHARDS_MAX;
  return (
    <article class={tone === "bad" ? "node down" : "node"} aria-label={`Node ${nodeId}`}>
      <div class="heading">
        <h3>
          Node {String(nodeId)} <span class="muted">{node.address}</span>
        </h3>
        <Badge tone={tone}>{state}</Badge>
      </div>
      <div class={isDense ? "shards dense" : "shards"} aria-hidden="true">
        {held.map((shard) => (
          <span
            key={shard.shardId}
            class={roleIn(shard)}
            title={`${shard.shardId ? `Shard ${shard.shardId}` : "Catalog"}: ${roleIn(shard)}`}
          >
            {!isDense && (shard.shardId || "C")}
          </span>
        ))}
      </div>
      <dl class="facts">
        <div>
          <dt>Leads</dt>
          <dd>{tone === "bad" ? "–" : `${node.leaders} of ${node.replicas}`}</dd>
        </div>
        <div>
          <dt>Data</dt>
          <dd>{details ? size(node.stateBytes) : "–"}</dd>
        </div>
        <div>
          <dt>Disk free</dt>
          <dd>{details?.diskTotalBytes ? size(details.diskFreeBytes) : "–"}</dd>
        </div>
        <div>
          <dt>Version</dt>
          <dd>{details?.version ?? "–"}</dd>
        </div>
      </dl>
    </article>
  );
}

function leaderOf(shard: ShardStatus) {
  if (shard.leaderNodeId) return `Node ${shard.leaderNodeId}`;
  return shard.electing ? <Badge tone="info">Electing</Badge> : <Badge tone="bad">None</Badge>;
}

function Shards({ shards }: { shards: ShardStatus[] }) {
  return (
    <Table
      label="Shards"
      rows={shards}
      columns={[
        ["Shard", (shard) => shard.shardId || "Catalog"],
        ["Slots", (shard) => shard.slots.map(({ first, last }) => `${first}–${last}`).join(", ")],
        ["Leader", leaderOf],
        ["Voters", (shard) => shard.voters.join(", ")],
        ["Size", (shard) => size(shard.stateDiskBytes + shard.stateMemoryBytes), "number"],
        ["Entries/s", (shard) => rounded(shard.entriesPerSecond), "number"],
        ["Locks", (shard) => count(shard.locks), "number"],
        [
          "Hot users",
          (shard) =>
            shard.hotUsers.map(({ user }) => (
              <>
                <HotUser name={escapeBytes(user)} />{" "}
              </>
            )),
          "data",
        ],
      ]}
    />
  );
}

/** The node replaces a name that the caller may not read, so there is no page to link to. */
function HotUser({ name }: { name: string }) {
  return name === "[redacted]" ? <span>{name}</span> : <a href={href("users", name)}>{name}</a>;
}
