import { Cluster } from "cirrus-db/v1/cluster";
import type { TopResponse } from "cirrus-db/v1/top";
import { useRef, useState } from "preact/hooks";
import { Loaded, Notice, Requires } from "../components/feedback";
import { Checkbox, Select } from "../components/form";
import { Page } from "../components/layout";
import { duration, time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";
import { Hottest } from "./hottest";
import { Running } from "./running";

const WINDOW_MS = 2000;
const PAUSE_MS = 1000;
const LIMITS = ["10", "25", "100"];

interface Sample {
  top: TopResponse;
  atMs: number;
}

export function TopPage() {
  return (
    <Page title="Top">
      <Requires right="cluster">
        <Top />
      </Requires>
    </Page>
  );
}

function Top() {
  const [limit, setLimit] = useState("10");
  const [isPaused, setIsPaused] = useState(false);
  const latest = useRef<Sample | undefined>(undefined);
  const query = useQuery(
    async (signal) => {
      if (isPaused && latest.current) return latest.current;
      const top = await db.raw.send(Cluster.method.top, { windowMs: WINDOW_MS, limit: Number(limit) }, { signal });
      return { top, atMs: Date.now() };
    },
    [limit, isPaused],
    PAUSE_MS,
  );
  latest.current = query.data ?? latest.current;

  return (
    <Loaded query={{ ...query, data: latest.current }}>
      {({ top, atMs }) => (
        <>
          <div class="heading">
            <p class="muted">
              {top.gaps.length > 0 ? "A part of the cluster" : "The whole cluster"} in the {duration(top.windowMs)} before {time(atMs)}.
              {top.isApproximate && " There were more names than a node keeps, so rare ones may be missing, and counts may be too low."}
            </p>
            <div class="row">
              {!isPaused && <Select label="Rows" value={limit} options={LIMITS} onChange={setLimit} />}
              <Checkbox label="Pause" checked={isPaused} onChange={setIsPaused} />
            </div>
          </div>
          {top.gaps.length > 0 && <Notice tone="warning">These figures are incomplete: {top.gaps.join("; ")}.</Notice>}
          {top.nodes
            .filter((node) => node.diskFailed)
            .map(({ nodeId }) => (
              <Notice key={String(nodeId)} tone="warning">
                Node {String(nodeId)} cannot write its log: repair its disk, and restart it.
              </Notice>
            ))}
          <Running top={top} />
          <Hottest top={top} />
        </>
      )}
    </Loaded>
  );
}
