import { Access, type Account, type GetAccessResponse, type Role, type SetAccount } from "cirrus-db/v1/access";
import type { ComponentChildren } from "preact";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Loaded, Notice } from "../components/feedback";
import { Field, type Fields } from "../components/form";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { capitalized } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";

type Change =
  | { case: "setRole"; value: Pick<Role, "name" | "rules"> }
  | { case: "setAccount"; value: Pick<SetAccount, "name" | "roles" | "password"> }
  | { case: "deleteRole" | "deleteAccount" | "revokeAccount"; value: string };

interface PolicyProps {
  policy: GetAccessResponse;
  change: (change: Change) => Promise<void>;
}

const BUILT_IN = ["admin", "procedure"];
const split = (text: string, separator: string) =>
  text
    .split(separator)
    .map((part) => part.trim())
    .filter(Boolean);

interface EditButtonProps {
  kind: "role" | "account";
  /** Missing for a new one. */
  name: string | undefined;
  existing: { name: string }[];
  onSave: (name: string, field: Fields) => Promise<void>;
  children: ComponentChildren;
}

function EditButton({ kind, name, existing, onSave, children }: EditButtonProps) {
  const save = async (field: Fields) => {
    // The node would replace an existing one without a word.
    if (!name && existing.some((one) => one.name === field("name"))) throw new Error(`${field("name")} exists already. Edit it instead.`);
    await onSave(name ?? field("name"), field);
  };
  const title = name ? `${capitalized(kind)} ${name}` : `New ${kind}`;
  return (
    <DialogButton label={name ? "Edit" : title} look={name ? "link" : "primary"} title={title} confirm="Save" onConfirm={save}>
      {!name && <Field label="Name" name="name" required />}
      {children}
    </DialogButton>
  );
}

export function Policy() {
  const policy = useQuery((signal) => db.raw.send(Access.method.getAccess, {}, { signal }), [], 5000);
  // A dialog keeps the function from when it was opened. Saving it must not drop a rule that somebody has added since.
  const change = async (change: Change) => {
    const name = typeof change.value === "string" ? change.value : change.value.name;
    const stateIn = ({ roles, accounts }: GetAccessResponse) =>
      JSON.stringify((change.case.endsWith("Role") ? roles : accounts).find((one) => one.name === name));
    const [seen, now] = [stateIn(policy.data!), stateIn(await db.raw.send(Access.method.getAccess, {}))];
    if (seen === now) await db.raw.send(Access.method.changeAccess, { change });
    policy.reload();
    if (seen !== now) throw new Error(`Somebody has changed ${name} meanwhile. Close this, and look again.`);
  };
  return (
    <Loaded query={policy}>
      {(policy) => (
        <>
          {!policy.enforced && (
            <Notice tone="warning">
              This cluster checks no permissions until an account has the role <code>admin</code>. Give that account a password: from then
              on, every client must sign in.
            </Notice>
          )}
          <Roles policy={policy} change={change} />
          <Accounts policy={policy} change={change} />
        </>
      )}
    </Loaded>
  );
}

function Roles({ policy, change }: PolicyProps) {
  const holders = ({ name }: Role) => [
    ...policy.accounts.filter(({ roles }) => roles.includes(name)).map((account) => account.name),
    ...policy.libraries.filter(({ roles }) => roles.includes(name)).map(({ library }) => `library ${library}`),
  ];
  const save = (name: string, field: Fields) => change({ case: "setRole", value: { name, rules: split(field("rules"), "\n") } });
  const editor = (role?: Role) => (
    <EditButton kind="role" name={role?.name} existing={policy.roles} onSave={save}>
      <Field
        label="Rules"
        name="rules"
        rows={5}
        defaultValue={role?.rules.join("\n")}
        hint="One in each line, such as `allow read,write prefix=orders/`. Deny beats allow, and no rule means no."
      />
    </EditButton>
  );
  const actions = (role: Role) =>
    BUILT_IN.includes(role.name) ? (
      <Badge>built in</Badge>
    ) : (
      <>
        {editor(role)}
        <DialogButton
          label="Delete"
          look="link"
          title={`Delete the role ${role.name}?`}
          confirm="Delete the role"
          isDestructive
          onConfirm={() => change({ case: "deleteRole", value: role.name })}
        >
          <p>These rules will be lost:</p>
          <pre>{role.rules.join("\n")}</pre>
        </DialogButton>
      </>
    );
  return (
    <Card title="Roles" actions={editor()}>
      <Table
        label="Roles"
        rows={policy.roles}
        keyOf={({ name }) => name}
        columns={[
          ["Role", ({ name }) => name],
          ["Rules", ({ rules }) => rules.map((rule) => <div>{rule}</div>), "data"],
          ["Held by", (role) => holders(role).join(", ") || "–"],
          ["Actions", actions, "actions"],
        ]}
      />
    </Card>
  );
}

function Accounts({ policy, change }: PolicyProps) {
  const save = (name: string, field: Fields) =>
    change({ case: "setAccount", value: { name, roles: split(field("roles"), ","), password: field("password") || undefined } });
  const editor = (account?: Account) => (
    <EditButton kind="account" name={account?.name} existing={policy.accounts} onSave={save}>
      <Field
        label="Roles"
        name="roles"
        defaultValue={account?.roles.join(", ")}
        hint={`With commas between them: ${policy.roles.map(({ name }) => name).join(", ")}.`}
      />
      <Field
        label="Password"
        name="password"
        type="password"
        autocomplete="new-password"
        required={!policy.enforced && !account?.hasPassword}
        hint={account?.hasPassword ? "Leave it empty to keep the present one." : undefined}
      />
    </EditButton>
  );
  const actions = (account: Account) => (
    <>
      {editor(account)}
      <DialogButton
        label="Revoke"
        look="link"
        title={`Revoke the credentials of ${account.name}?`}
        confirm="Revoke them"
        isDestructive
        onConfirm={() => change({ case: "revokeAccount", value: account.name })}
      >
        <p>All of its tokens and certificates will stop working, for good.</p>
      </DialogButton>
      <DialogButton
        label="Delete"
        look="link"
        title={`Delete the account ${account.name}?`}
        confirm="Delete the account"
        isDestructive
        onConfirm={() => change({ case: "deleteAccount", value: account.name })}
      >
        <p>Its password, tokens and certificates will stop working, for good. No user's data is deleted.</p>
      </DialogButton>
    </>
  );
  return (
    <Card title="Accounts" actions={editor()}>
      <Table
        label="Accounts"
        rows={policy.accounts}
        keyOf={({ name }) => name}
        empty={<Empty title="No accounts">An account is a person or a service that calls the cluster.</Empty>}
        columns={[
          ["Account", ({ name }) => name],
          ["Roles", ({ roles }) => roles.join(", ") || "–"],
          ["Password", ({ hasPassword }) => (hasPassword ? "set" : "–")],
          ["Actions", actions, "actions"],
        ]}
      />
    </Card>
  );
}
