import { Access } from "cirrus-db/v1/access";
import { KeyValue } from "cirrus-db/v1/key_value";
import { useState } from "preact/hooks";
import { escapeBytes, unescapeBytes } from "../bytes";
import { Empty, Loaded, MissingNodes } from "../components/feedback";
import { Form } from "../components/form";
import { Card, Page } from "../components/layout";
import { PAGE_ROWS, Table, usePages } from "../components/table";
import { rounded, size } from "../format";
import { useDebounced, useQuery } from "../requests";
import { href, navigate } from "../route";
import { db, useSession } from "../session";
import { may } from "./rights";

export function UserSearch() {
  const session = useSession();
  const [text, setText] = useState(escapeBytes(session.identity.onlyUser));
  const prefix = useDebounced(text);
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
      <Card title={prefix ? "Matching users" : "All users"}>
        <UserList prefix={prefix} />
      </Card>
      {session.may.cluster && <TopUsers />}
    </Page>
  );
}

function UserList({ prefix }: { prefix: string }) {
  const [start, pageButtons] = usePages(unescapeBytes(prefix), [prefix]);
  const list = useQuery((signal) => listUsers(unescapeBytes(prefix), start, signal), [start]);
  return (
    <Loaded query={list}>
      {(users) => {
        if (users === null) return <Empty title="You may not list all users">Enter a user's whole name, and open it.</Empty>;
        return (
          <>
            <UserLinks names={users.slice(0, PAGE_ROWS).map(escapeBytes)} />
            {pageButtons(users[PAGE_ROWS])}
          </>
        );
      }}
    </Loaded>
  );
}

function UserLinks({ names }: { names: string[] }) {
  if (names.length === 0)
    return (
      <Empty title="No user was found">
        {
          "A user such as ada is listed if it has a key with `{ada}` in it, a database, a timer or a message. You can also open any other name."
        }
      </Empty>
    );
  return (
    <div class="row">
      {names.map((name) => (
        <a class="chip" href={href("users", name)}>
          {name}
        </a>
      ))}
    </div>
  );
}

/** Returns the users with this prefix from `start` on: more than fit on a page, if there are so many. Returns null if the caller may not. */
async function listUsers(prefix: Uint8Array, start: Uint8Array, signal: AbortSignal): Promise<Uint8Array[] | null> {
  if (!(await may("read", { prefix: new Uint8Array() }))) return null;
  const hasPrefix = (name: Uint8Array) => prefix.every((byte, index) => name[index] === byte);
  const users: Uint8Array[] = [];
  let cursor = start;
  // An answer may be short or empty although more users follow.
  do {
    const answer = await db.raw.send(KeyValue.method.listUsers, { cursor }, { signal });
    users.push(...answer.users.filter(hasPrefix));
    cursor = answer.cursor;
  } while (users.length <= PAGE_ROWS && cursor.length > 0 && hasPrefix(cursor));
  return users;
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
