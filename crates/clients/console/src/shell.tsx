import { Cluster, type StatusResponse, StatusScope } from "cirrus-db/v1/cluster";
import { useEffect, useErrorBoundary, useRef } from "preact/hooks";
import { AccessPage } from "./access/page";
import { escapeBytes } from "./bytes";
import { ClusterPage } from "./cluster/page";
import { OtherNodes } from "./cluster/other-nodes";
import { Empty, Failure, Notice } from "./components/feedback";
import { Icon } from "./components/icon";
import { Page } from "./components/layout";
import { capitalized } from "./format";
import { JobsPage } from "./jobs/page";
import { ProceduresPage } from "./procedures/page";
import { type Query, useQuery } from "./requests";
import { href, usePath } from "./route";
import { SchemasPage } from "./schemas/page";
import { db, hasReason, hasToken, signOut, useSession } from "./session";
import { SignIn } from "./sign-in";
import { isUpgrading } from "./status";
import { toggleTheme } from "./theme";
import { TopPage } from "./top/page";
import { UserSearch } from "./users/search";
import { UserPage } from "./users/page";

const SECTIONS = ["cluster", "top", "jobs", "users", "procedures", "schemas", "access"] as const;

export function Shell() {
  const { identity } = useSession();
  const [section = "cluster", ...rest] = usePath();
  const showsMap = useRef(false);
  showsMap.current = section === "cluster";
  // A node waits 800 ms for a silent one. Outside an upgrade, only the map needs all nodes' answers. Other pages only ask whether their
  // own node is there.
  const details = useRef<StatusResponse | undefined>(undefined);
  const status = useQuery(
    async (signal) => {
      const needsAllNodes = showsMap.current || !details.current || isUpgrading(details.current);
      const scope = needsAllNodes ? StatusScope.CLUSTER : StatusScope.UNSPECIFIED;
      const answer = await db.raw.send(Cluster.method.status, { scope }, { signal, timeoutMs: details.current ? 1800 : 10_000 });
      if (scope === StatusScope.CLUSTER) details.current = answer;
      return details.current!;
    },
    [],
    800,
  );
  const main = useRef<HTMLElement>(null);
  useEffect(() => {
    document.title = `${rest[0] ?? capitalized(section)} · Cirrus`;
    if (showsMap.current && status.data) status.reload();
    if (!main.current?.contains(document.activeElement)) main.current?.focus({ preventScroll: true });
  }, [section, rest[0]]);
  if (hasReason(status.error, "UNAUTHENTICATED")) return <SignIn refusal={status.error} />;
  return (
    <div class="shell">
      <header class="sidebar">
        <a class="brand" href={href()}>
          <Icon name="logo" /> Cirrus
        </a>
        <nav aria-label="Sections">
          {SECTIONS.map((name) => (
            <a href={href(name)} aria-current={name === section && "page"}>
              <Icon name={name} /> {capitalized(name)}
            </a>
          ))}
        </nav>
        <div class="account">
          {identity.roles.length > 0 && (
            <p class="muted">
              {identity.caller}
              {identity.readOnly && ", read-only"}
              {identity.onlyUser.length > 0 && `, for ${escapeBytes(identity.onlyUser)}`}
            </p>
          )}
          <button class="quiet" onClick={toggleTheme}>
            <Icon name="theme" /> Theme
          </button>
          {hasToken && (
            <button class="quiet" onClick={signOut}>
              <Icon name="leave" /> Sign out
            </button>
          )}
        </div>
      </header>
      <main ref={main} tabIndex={-1} class="stack">
        {status.data && status.error !== undefined && (
          <Notice tone="bad">
            Node {String(status.data.answeringNodeId)}, which serves this page, gives no status, so what you see may be outdated.{" "}
            <OtherNodes status={status.data} />
          </Notice>
        )}
        <Section key={href(section, section === "access" ? "" : (rest[0] ?? ""))} section={section} path={rest} status={status} />
      </main>
    </div>
  );
}

function Section({ section, path, status }: { section: string; path: string[]; status: Query<StatusResponse> }) {
  const [error, retry] = useErrorBoundary((thrown) => reportError(thrown));
  if (error) return <Failure error={error} retry={retry} />;
  if (section === "cluster") return <ClusterPage status={status} />;
  if (section === "top") return <TopPage />;
  if (section === "jobs") return <JobsPage />;
  if (section === "users") return path[0] === undefined ? <UserSearch /> : <UserPage user={path[0]} path={path.slice(1)} />;
  if (section === "procedures") return <ProceduresPage name={path[0]} tab={path[1]} />;
  if (section === "schemas") return <SchemasPage dbname={path[0]} />;
  if (section === "access") return <AccessPage tab={path[0]} status={status.data} />;
  return (
    <Page title="Not found">
      <Empty title="There is no such page">Choose a section in the menu.</Empty>
    </Page>
  );
}
