import { Cirrus } from "cirrus-db";
import { useLiveQuery } from "cirrus-db/react";
import { useState } from "react";
import { createRoot } from "react-dom/client";

const NAME = "[a-z]{1,20}";
const money = (cents) => (cents / 100).toLocaleString("en", { style: "currency", currency: "EUR" });

/** A form that passes its fields to `send`, and shows the error. */
function Form({ send, button, children }) {
  const [state, setState] = useState({});
  async function submit(event) {
    event.preventDefault();
    const form = event.currentTarget;
    setState({ isSending: true });
    try {
      await send(Object.fromEntries(new FormData(form)));
      form.reset();
      setState({});
    } catch (error) {
      setState({ error });
    }
  }
  return (
    <form onSubmit={submit}>
      {children}
      <button disabled={state.isSending}>{button}</button>
      {state.error && <p role="alert">{state.error.message}</p>}
    </form>
  );
}

function Field({ label, ...input }) {
  return (
    <label>
      {label}
      <input required {...input} />
    </label>
  );
}

function Balances({ balances, user, call }) {
  if (balances.length === 0) return <p>Nobody owes anything.</p>;
  const isOwed = balances.some(({ name, cents }) => name === user && cents > 0);
  return (
    <ul>
      {balances.map(({ name, cents, reminded }) => (
        <li key={name}>
          <span>{cents > 0 ? `${name} is owed ${money(cents)}` : `${name} owes ${money(-cents)}`}</span>
          {isOwed && cents < 0 && <Form send={() => call("settle", name)} button="Got it back" />}
          {name === user && reminded === 1 && <mark>Reminder: the others are waiting</mark>}
        </li>
      ))}
    </ul>
  );
}

function Members({ members, user, call }) {
  const isOwner = members.some(({ name, role }) => name === user && role === "owner");
  return (
    <>
      <ul>
        {members.map(({ name, role }) => (
          <li key={name}>
            <span>{role === "owner" ? `${name} (owner)` : name}</span>
            {isOwner && name !== user && <Form send={() => call("remove", name)} button={`Remove ${name}`} />}
          </li>
        ))}
      </ul>
      {isOwner && (
        <Form send={({ name }) => call("invite", name)} button="Invite">
          <Field label="New member" name="name" pattern={NAME} />
        </Form>
      )}
    </>
  );
}

function Group({ db, user, group }) {
  const { data, error } = useLiveQuery(db.liveCall("expenses.overview", group));
  const call = (name, ...values) => db.call(`expenses.${name}`, group, values);
  // The hook keeps its last result after an error, but a removed member should no longer see it.
  if (error?.metadata.procedure_reason === "NO_MEMBER") return <p role="alert">You have been removed from this group.</p>;
  const alert = error && <p role="alert">{error.message}</p>;
  if (!data) return alert ?? <p>Loading…</p>;
  return (
    <>
      <h2>Hello, {user}. What did you pay for?</h2>
      <Form send={({ what, amount }) => call("add", what, Math.round(amount * 100))} button="Split it">
        <Field label="What" name="what" maxLength={100} />
        <Field label="Amount" name="amount" type="number" min="0.01" step="0.01" />
      </Form>
      {alert}
      <h2>Balances</h2>
      <Balances balances={data.balances} user={user} call={call} />
      <h2>Members</h2>
      <Members members={data.members} user={user} call={call} />
      <h2>Latest</h2>
      <ul>
        {data.latest.map(({ id, payer, what, cents }) => (
          <li key={id}>
            <span>{`${what}, paid by ${payer}`}</span>
            {money(cents)}
          </li>
        ))}
      </ul>
    </>
  );
}

function App() {
  const [session, setSession] = useState();
  async function signIn({ name, groupName }) {
    const response = await fetch(`/sign-in/${name}`, { method: "POST" });
    if (!response.ok) throw new Error(await response.text());
    const { user, token, endpoints } = await response.json();
    const db = new Cirrus({ endpoints, token });
    const group = `group-${groupName}`;
    await db.call("expenses.open", group);
    setSession({ db, user, group });
  }
  if (session) return <Group {...session} />;
  return (
    <>
      <p>The first person in a group owns it, and invites the others.</p>
      <Form send={signIn} button="Sign in">
        <Field label="Your name, in small letters" name="name" pattern={NAME} />
        <Field label="Group" name="groupName" pattern={NAME} defaultValue="trip" />
      </Form>
    </>
  );
}

createRoot(document.getElementById("app")).render(<App />);
