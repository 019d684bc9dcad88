import { Access } from "cirrus-db/v1/access";
import { ReadConsistency } from "cirrus-db/v1/common";
import { Sql } from "cirrus-db/v1/sql";
import { useState } from "preact/hooks";
import { escapeBytes, unescapeBytes, userOfKey } from "../bytes";
import { Empty, Loaded, MissingNodes } from "../components/feedback";
import { Form } from "../components/form";
import { Card, Page } from "../components/layout";
import { Table } from "../components/table";
import { rounded, size } from "../format";
import { useDebounced, useQuery } from "../requests";
import { href, navigate } from "../route";
import { db, useSession } from "../session";
import { may } from "./rights";

const SUGGESTIONS_MAX = 24;
const SCANNED_KEYS = 200;

export function UserSearch() {
  const session = useSession();
  const [text, setText] = useState(escapeBytes(session.identity.onlyUser));
  const prefix = useDebounced(text);
  const found = useQuery((signal) => suggest(prefix, signal), [prefix]);
  return (
    <Page title="Users">
      <Form class="row search" onSubmit={() => navigate("users", escapeBytes(unescapeBytes(text)))}>
        <input
          type="search"
          aria-label="User"
          placeholder="A user's name, or its beginning"
          required
          value={text}
          onInput={(event) => setText(event.currentTarget.value)}
        />
        <button class="primary">Open</button>
      </Form>
      <Card title={prefix ? "Suggestions" : "Some users"}>
        <Loaded query={found}>
          {(users) => {
            if (users === null) return <Empty title="You may not list all users">Enter a user's whole name, and open it.</Empty>;
            if (users.length === 0)
              return (
                <Empty title="No user was found">
                  {
                    "A user such as ada owns the keys with `{ada}` in them, and the databases `ada/…`. Open any name to see or add its data."
                  }
                </Empty>
              );
            return (
              <div class="row">
                {users.map((user) => (
                  <a class="chip" href={href("users", user)}>
                    {user}
                  </a>
                ))}
              </div>
            );
          }}
        </Loaded>
      </Card>
      {session.may.cluster && <TopUsers />}
    </Page>
  );
}

/** There is no list of users, so this looks at the first keys and databases. Returns null if the caller may not. */
async function suggest(prefix: string, signal: AbortSignal): Promise<string[] | null> {
  if (!(await may("read", { prefix: new Uint8Array() }))) return null;
  const list = { userPrefix: unescapeBytes(prefix), pageSize: SUGGESTIONS_MAX, consistency: ReadConsistency.STALE };
  const [{ databases }, ...owners] = await Promise.all([
    db.raw.send(Sql.method.list, list, { signal }),
    ownersOf(`{${prefix}`, signal),
    ownersOf(prefix, signal),
  ]);
  const users = new Set([...databases.map(({ database }) => escapeBytes(database!.user)), ...owners.flat()]);
  return [...users]
    .filter((user) => user.startsWith(prefix))
    .sort()
    .slice(0, SUGGESTIONS_MAX);
}

async function ownersOf(prefix: string, signal: AbortSignal): Promise<string[]> {
  const users = new Set<string>();
  for (let start = ""; ;) {
    const keys = [];
    const range = { prefix: unescapeBytes(prefix), start: unescapeBytes(start), limit: SCANNED_KEYS };
    for await (const { key } of db.scan({ ...range, keysOnly: true, consistency: "stale", signal })) keys.push(key);
    for (const key of keys) users.add(userOfKey(key));
    const last = keys[SCANNED_KEYS - 1];
    if (!last || users.size >= SUGGESTIONS_MAX || !escapeBytes(last).startsWith(`{${userOfKey(last)}}`)) return [...users];
    // One user's many keys must not hide the next users. "~" follows "}".
    start = `{${userOfKey(last)}~`;
  }
}

function TopUsers() {
  // Nodes read their shards for this, so it is not repeated by itself.
  const usage = useQuery((signal) => db.raw.send(Access.method.getUsage, {}, { signal, timeoutMs: 60_000 }), []);
  return (
    <Card title="Largest and busiest" actions={<button onClick={usage.reload}>Measure again</button>}>
      <Loaded query={usage}>
        {({ users, unreachableNodeIds }) => (
          <>
            <MissingNodes ids={unreachableNodeIds} />
            <Table
              label="Usage"
              rows={users}
              empty={<Empty title="Nobody has stored anything yet" />}
              columns={[
                ["User", ({ user }) => <a href={href("users", escapeBytes(user))}>{escapeBytes(user)}</a>, "data"],
                ["Stored", (user) => size(user.storedBytes), "number"],
                ["Requests/s", (user) => rounded(user.requestsPerSecond), "number"],
                ["CPU", (user) => `${user.cpuPercent.toFixed(1)} %`, "number"],
                ["Refused/s", (user) => rounded(user.refusedPerSecond), "number"],
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}
