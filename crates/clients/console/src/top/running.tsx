// What runs now, who waits for whose lock, and how to end either.
import { Cluster } from "cirrus-db/v1/cluster";
import { type Activity, ActivityKind, type LockWait, type TopResponse } from "cirrus-db/v1/top";
import { useState } from "preact/hooks";
import { escapeBytes, escapeText } from "../bytes";
import { Dialog } from "../components/dialog";
import { Badge, Notice } from "../components/feedback";
import { Card } from "../components/layout";
import { type Column, Table } from "../components/table";
import { count } from "../format";
import { db, useSession } from "../session";
import { longText, micros, UserLink } from "./cells";

type Work = Activity | LockWait;

const KINDS: Partial<Record<ActivityKind, string>> = {
  [ActivityKind.CALL]: "call",
  [ActivityKind.SQL_STATEMENT]: "SQL statement",
  [ActivityKind.SQL_TRANSACTION]: "SQL transaction",
  [ActivityKind.CROSS_SHARD_TRANSACTION]: "cross-shard transaction",
  [ActivityKind.LARGE_REDIS_COMMAND]: "large Redis command",
  [ActivityKind.LARGE_SQL_CHANGE]: "large SQL change",
};

export function Running({ top }: { top: TopResponse }) {
  // The dialog is not part of a row, since the next answer may lack that row.
  const [asked, ask] = useState<Work>();
  const [outcome, setOutcome] = useState<{ work: Work; killed: boolean }>();
  const end = async (work: Work) => {
    const { killed } = await db.raw.send(Cluster.method.killActivity, { id: work.id });
    setOutcome({ work, killed });
  };
  const endButton = (work: Work) => (
    <button type="button" class="link" onClick={() => ask(work)}>
      End
    </button>
  );
  const actions: ListProps["actions"] = !useSession().identity.readOnly && ["Actions", endButton, "actions"];

  return (
    <>
      {outcome?.killed === true && <Notice tone="good">Ended the {describe(outcome.work)}.</Notice>}
      {outcome?.killed === false && <Notice tone="warning">The {describe(outcome.work)} had already ended, or had begun to commit.</Notice>}
      <Activities top={top} actions={actions} />
      <LockWaits top={top} actions={actions} />
      {asked && (
        <Dialog
          title={`End the ${describe(asked)}?`}
          confirm="End it"
          isDestructive
          onConfirm={() => end(asked)}
          onClose={() => ask(undefined)}
        >
          <p>It will fail, and its changes will be lost. Its client may try again.</p>
          {asked.description && <pre>{longText(asked.description)}</pre>}
          <p class="muted">
            It has the id <code>{asked.id}</code>, and is in shard {asked.shardId} on node {String(asked.nodeId)}.
          </p>
        </Dialog>
      )}
    </>
  );
}

interface ListProps {
  top: TopResponse;
  actions: Column<Work> | false;
}

function Activities({ top, actions }: ListProps) {
  return (
    <Card title="Running now" actions={<Shown rows={top.activities.length} of={top.activityCount} />}>
      <Table<Activity>
        label="Running now"
        rows={top.activities}
        keyOf={({ id }) => id}
        empty={<p class="muted">Nothing is running.</p>}
        columns={[
          ["Kind", kindAndId, "narrow"],
          ["User", userAndAccount, "data"],
          ["Description", ({ description }) => longText(description) || "–", "data"],
          ["Age", ({ ageUs }) => micros(ageUs), "number"],
          ["Idle for", ({ idleUs }) => (idleUs === undefined ? "–" : micros(idleUs)), "number"],
          ["Waiters", ({ waiters }) => (waiters ? <Badge tone="warning">{count(waiters)}</Badge> : "–"), "number"],
          actions,
        ]}
      />
    </Card>
  );
}

function LockWaits({ top, actions }: ListProps) {
  const holder = (id: string) => {
    const activity = top.activities.find((one) => one.id === id);
    return <div>{activity ? kindAndId(activity) : id}</div>;
  };
  return (
    <Card title="Waiting for a lock" actions={<Shown rows={top.lockWaits.length} of={top.lockWaitCount} />}>
      <Table<LockWait>
        label="Waiting for a lock"
        rows={top.lockWaits}
        keyOf={({ id }) => id}
        empty={<p class="muted">Nobody is waiting.</p>}
        columns={[
          ["Request", ({ description }) => longText(description), "data"],
          ["User", userAndAccount, "data"],
          ["Waits for", ({ holderIds }) => (holderIds.length > 0 ? holderIds.map(holder) : "an older waiter, or an unlisted holder")],
          ["Has waited", ({ waitedUs }) => micros(waitedUs), "number"],
          actions,
        ]}
      />
    </Card>
  );
}

function Shown({ rows, of }: { rows: number; of: bigint }) {
  return rows < of ? <span class="muted">{`The first ${rows} of ${count(of)}`}</span> : null;
}

function kindAndId(activity: Activity) {
  return (
    <>
      <div>{kindOf(activity)}</div>
      <small>{activity.id}</small>
    </>
  );
}

function userAndAccount(work: Work) {
  return (
    <>
      <UserLink user={work.user} dbname={"dbname" in work ? work.dbname : undefined} />
      {work.account && <div class="muted">by {escapeText(work.account)}</div>}
    </>
  );
}

const kindOf = (work: Work) => ("kind" in work ? (KINDS[work.kind] ?? "activity") : "waiting request");
const describe = (work: Work) => (work.user.length > 0 ? `${kindOf(work)} of ${escapeBytes(work.user)}` : kindOf(work));
