import { Access } from "cirrus-db/v1/access";
import { useState } from "preact/hooks";
import { escapeBytes, unescapeBytes } from "../bytes";
import { Empty, Failure, Notice } from "../components/feedback";
import { Field, type Fields, Form, Select } from "../components/form";
import { Card } from "../components/layout";
import { time } from "../format";
import { useAction } from "../requests";
import { db, useSession } from "../session";

/** For each request: its action, and the fields that name what it is for. */
const REQUESTS: Record<string, string[]> = {
  "read a key": ["read", "Key"],
  "write a key": ["write", "Key"],
  "scan a prefix": ["read", "Prefix"],
  "read a database": ["read", "User", "Database"],
  "write a database": ["write", "User", "Database"],
  "call a procedure": ["call", "Procedure", "Key"],
  "manage libraries": ["upload"],
  "manage schemas": ["schema"],
  "manage the cluster": ["cluster"],
  "back up and restore": ["backup"],
  "read the audit log": ["audit"],
  "manage access": ["access"],
};

export function Explain() {
  const subjects = ["you", "a token", ...(useSession().may.access ? ["an account"] : [])];
  const [who, setWho] = useState("you");
  const [request, setRequest] = useState("read a key");
  const [action, ...labels] = REQUESTS[request]!;
  const test = useAction((field: Fields) =>
    db.raw.send(Access.method.testAccess, {
      subject: who === "you" ? undefined : { case: who === "a token" ? "token" : "account", value: field("subject") },
      action,
      key: unescapeBytes(field("Key")),
      procedure: field("Procedure"),
      prefix: labels.includes("Prefix") ? unescapeBytes(field("Prefix")) : undefined,
      database: labels.includes("Database") ? { user: unescapeBytes(field("User")), dbname: field("Database") } : undefined,
    }),
  );
  const decision = test.result;
  return (
    <div class="columns">
      <Card title="Request">
        <Form class="stack" onSubmit={test.run}>
          <div class="row">
            <Select label="Who" value={who} options={subjects} onChange={setWho} />
            <Select label="Wants to" value={request} options={Object.keys(REQUESTS)} onChange={setRequest} />
          </div>
          {who === "a token" && <Field label="Token" name="subject" type="password" required />}
          {who === "an account" && <Field label="Account" name="subject" required />}
          {labels.map((label) => (
            <Field key={label} label={label} name={label} required={label !== "Prefix"} />
          ))}
          <div>
            <button class="primary" aria-busy={test.isRunning}>
              Explain
            </button>
          </div>
        </Form>
      </Card>
      <Card title="Decision">
        <Failure error={test.error} />
        {decision ? (
          <>
            <Notice tone={decision.allowed ? "good" : "bad"}>
              <strong>{decision.allowed ? "Allowed" : "Denied"}</strong> for {decision.caller}: {decision.rule}
            </Notice>
            <dl class="facts">
              <div>
                <dt>Roles</dt>
                <dd>{(decision.onlyRoles.length > 0 ? decision.onlyRoles : decision.roles).join(", ") || "none"}</dd>
              </div>
              <div>
                <dt>Only for the user</dt>
                <dd>{escapeBytes(decision.onlyUser) || "–"}</dd>
              </div>
              <div>
                <dt>Expires</dt>
                <dd>{time(decision.expiresAtMs)}</dd>
              </div>
            </dl>
          </>
        ) : (
          <Empty title="Describe a request">The node names the rule that decides it. The request itself is not sent.</Empty>
        )}
      </Card>
    </div>
  );
}
