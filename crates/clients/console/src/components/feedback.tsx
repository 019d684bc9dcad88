// What a page shows instead of its data, or beside it.
import { CirrusError } from "cirrus-db";
import type { ComponentChildren } from "preact";
import { listed } from "../format";
import type { Query } from "../requests";
import { href } from "../route";
import { type Right, useSession } from "../session";

export type Tone = "good" | "warning" | "bad" | "info" | "neutral";

export function Badge({ tone = "neutral", children }: { tone?: Tone; children: ComponentChildren }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

export function Notice({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

/** Shows what stands between backticks as code. That is how nodes name the commands that help. */
export function Prose({ text }: { text: string }) {
  return <>{text.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part))}</>;
}

export function Empty({ title, children }: { title: string; children?: string }) {
  return (
    <div class="empty">
      <strong>{title}</strong>
      {children && (
        <p>
          <Prose text={children} />
        </p>
      )}
    </div>
  );
}

export function Failure({ error, retry }: { error: unknown; retry?: () => void }) {
  if (error === undefined) return null;
  const known = error instanceof CirrusError ? error : undefined;
  return (
    <Notice tone="bad">
      <Prose text={error instanceof Error ? error.message : String(error)} /> {known?.reason && <code>{known.reason}</code>}{" "}
      {known?.outcomeUnknown && <strong>It may have taken effect: look before you repeat it. </strong>}
      {known?.reason === "PERMISSION_DENIED" && <a href={href("access", "explain")}>Why was this denied?</a>}{" "}
      {retry && (
        <button type="button" class="link" onClick={retry}>
          Try again
        </button>
      )}
    </Notice>
  );
}

export function Loaded<T>({ query, children }: { query: Query<T>; children: (data: T) => ComponentChildren }) {
  return (
    <>
      <Failure error={query.error} retry={query.reload} />
      {query.data !== undefined
        ? children(query.data)
        : query.error === undefined && (
            <p class="loading" role="status">
              Loading…
            </p>
          )}
    </>
  );
}

/** Its children ask nothing without the right, so they fill no audit log with denials. */
export function Requires({ right, children }: { right: Right; children: ComponentChildren }) {
  return useSession().may[right] ? (
    <>{children}</>
  ) : (
    <Empty title="You may not see this">{`This page needs the permission \`${right}\`.`}</Empty>
  );
}

export function MissingNodes({ ids }: { ids: bigint[] }) {
  if (ids.length === 0) return null;

  return <Notice tone="warning">These figures lack {listed("node", ids)}, which did not answer.</Notice>;
}
