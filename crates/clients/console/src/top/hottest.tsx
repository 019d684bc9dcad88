// Where the requests and the time have gone.
import type { HotName, HotProcedure, HotStatement, TopResponse } from "cirrus-db/v1/top";
import { escapeBytes, escapeText } from "../bytes";
import { Card } from "../components/layout";
import { Name } from "../components/name";
import { type Column, Table } from "../components/table";
import { count, duration, rounded } from "../format";
import { href } from "../route";
import { longText, micros, UserLink } from "./cells";

const microsIfKnown = (us: bigint): string => (us ? micros(us) : "–");

export function Hottest({ top }: { top: TopResponse }) {
  const rate = (requests: bigint) => rounded((1000 * Number(requests)) / top.windowMs);
  const requests: Column<HotName>[] = [
    ["Shard", ({ shardId }) => shardId || "–", "number"],
    ["Reads/s", ({ reads }) => rate(reads), "number"],
    ["Writes/s", ({ writes }) => rate(writes), "number"],
  ];
  const times: Column<HotProcedure | HotStatement>[] = [
    ["Runs", ({ runs }) => count(runs), "number"],
    ["Total time", ({ totalUs }) => micros(totalUs), "number"],
    ["Longest", ({ longestUs }) => micros(longestUs), "number"],
  ];
  return (
    <>
      <div class="columns">
        <Ranking title="Hottest users" rows={top.users} columns={[["User", ({ name }) => <UserLink user={name} />, "data"], ...requests]} />
        <Ranking
          title="Hottest keys"
          rows={top.keys}
          columns={[["Key", ({ name }) => <Name text={escapeBytes(name)} />, "data"], ...requests]}
        />
      </div>
      <Ranking
        title="Hottest statements"
        rows={top.statements}
        columns={[
          ["Statement", ({ sql }) => longText(sql), "data"],
          ["Slowest on", ({ slowestUser, dbname }) => <UserLink user={slowestUser} dbname={dbname} />, "data"],
          ...times,
          ["Full scans", ({ fullScans }) => count(fullScans), "number"],
          ["Rows scanned", ({ rowsScanned }) => count(rowsScanned), "number"],
        ]}
      />
      <div class="columns">
        <Ranking title="Hottest procedures" rows={top.procedures} columns={[["Procedure", procedureLink, "data"], ...times]} />
        <Ranking
          title="Hottest lines of Lua"
          rows={top.lines}
          columns={[
            ["Line", ({ location }) => escapeText(location), "data"],
            ["Procedure", procedureLink, "data"],
            ["Estimated time", ({ totalUs }) => micros(totalUs), "number"],
          ]}
        />
      </div>
      <Ranking
        title="Nodes"
        rows={top.nodes}
        columns={[
          ["Node", ({ nodeId }) => String(nodeId)],
          ["Requests/s", (node) => rate(node.requests), "number"],
          ["Typical fsync", (node) => (node.diskFailed ? "failed" : microsIfKnown(node.syncLatencyUs)), "number"],
          ["Longest fsync", (node) => microsIfKnown(node.longestSyncUs), "number"],
          ["Log wait", ({ diskWaitMs }) => (diskWaitMs ? duration(Number(diskWaitMs)) : "–"), "number"],
        ]}
      />
    </>
  );
}

function Ranking<Row>({ title, rows, columns }: { title: string; rows: Row[]; columns: Column<Row>[] }) {
  return (
    <Card title={title}>
      <Table label={title} rows={rows} columns={columns} empty={<p class="muted">None in this time.</p>} />
    </Card>
  );
}

function procedureLink({ procedure }: { procedure: string }) {
  // Redis's scripts and functions are in no library that has a page.
  if (procedure.startsWith("redis:")) return escapeText(procedure);
  return <a href={href("procedures", procedure.split(".")[0]!)}>{escapeText(procedure)}</a>;
}
