import { Requires } from "../components/feedback";
import { Page, Tabs } from "../components/layout";
import { Databases } from "./databases";
import { Keys } from "./keys";
import { Timeline } from "./timeline";
import { Timers } from "./timers";
import { Usage } from "./usage";

const TABS = { keys: "Keys", databases: "Databases", timeline: "Timeline", timers: "Timers", usage: "Usage" };

/** `user` is the name as `escapeBytes` writes it. */
export function UserPage({ user, path: [tab = "keys", dbname, dbfile] }: { user: string; path: string[] }) {
  return (
    <Page title={user} parent="users">
      <Tabs base={["users", user]} tabs={TABS} current={tab} />
      {tab === "keys" && <Keys user={user} />}
      {tab === "databases" && <Databases user={user} dbname={dbname} dbfile={Number(dbfile ?? 0)} />}
      {tab === "timeline" && <Timeline user={user} />}
      {tab === "timers" && (
        <Requires right="upload">
          <Timers user={user} />
        </Requires>
      )}
      {tab === "usage" && (
        <Requires right="cluster">
          <Usage user={user} />
        </Requires>
      )}
    </Page>
  );
}
