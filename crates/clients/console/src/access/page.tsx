import type { StatusResponse } from "cirrus-db/v1/cluster";
import { Requires } from "../components/feedback";
import { Page, Tabs } from "../components/layout";
import { useSession } from "../session";
import { Audit } from "./audit";
import { Explain } from "./explain";
import { Policy } from "./policy";

const TABS = { roles: "Roles and accounts", explain: "Why was this denied?", audit: "Audit log" };

export function AccessPage({ tab, status }: { tab: string | undefined; status: StatusResponse | undefined }) {
  const { may } = useSession();
  const current = tab ?? (may.access ? "roles" : "explain");
  return (
    <Page title="Access">
      <Tabs base={["access"]} tabs={TABS} current={current} />
      {current === "roles" && (
        <Requires right="access">
          <Policy />
        </Requires>
      )}
      {current === "explain" && <Explain />}
      {current === "audit" && (
        <Requires right="audit">
          <Audit status={status} />
        </Requires>
      )}
    </Page>
  );
}
