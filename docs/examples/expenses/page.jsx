import { Cirrus } from "cirrus-db";
import { useLiveQuery } from "cirrus-db/react";
import { useState } from "react";
import { createRoot } from "react-dom/client";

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

function Expenses({ db, user }) {
  const balances = useLiveQuery(db.liveCall("expenses.balances", user));
  const entries = useLiveQuery(db.liveCall("expenses.latest", user));
  const add = ({ friend, what, amount }) => db.call("expenses.add", user, [friend, what, Math.round(amount * 100)]);
  const error = balances.error ?? entries.error;
  return (
    <>
      <h2>Hello, {user}. What did you pay for?</h2>
      <Form send={add} button="Split it">
        <label>
          What
          <input name="what" required maxLength={100} />
        </label>
        <label>
          Amount
          <input name="amount" type="number" required min="0.02" step="0.01" />
        </label>
        <label>
          With
          <input name="friend" required />
        </label>
      </Form>
      {error && <p role="alert">{error.message}</p>}
      <h2>Balances</h2>
      {balances.data?.length === 0 && <p>Nobody owes anything.</p>}
      <ul>
        {balances.data?.map(({ friend, cents, reminded }) => (
          <li key={friend}>
            <span>{cents > 0 ? `${friend} owes you ${money(cents)}` : `You owe ${friend} ${money(-cents)}`}</span>
            {cents > 0 && <Form send={() => db.call("expenses.settle", user, [friend])} button="Got it back" />}
            {cents < 0 && reminded === 1 && <mark>Reminder: {friend} is waiting</mark>}
          </li>
        ))}
      </ul>
      <h2>Latest</h2>
      <ul>
        {entries.data?.map(({ id, friend, what, cents }) => (
          <li key={id}>
            <span>
              {what}, with {friend}
            </span>
            {money(cents)}
          </li>
        ))}
      </ul>
    </>
  );
}

function App() {
  const [session, setSession] = useState();
  async function signIn({ name }) {
    const response = await fetch(`/sign-in/${name}`, { method: "POST" });
    if (!response.ok) throw new Error(await response.text());
    const { user, token, endpoints } = await response.json();
    setSession({ user, db: new Cirrus({ endpoints, token }) });
  }
  if (session) return <Expenses {...session} />;
  return (
    <Form send={signIn} button="Sign in">
      <label>
        Your name, in small letters
        <input name="name" required pattern="[a-z]{1,20}" />
      </label>
    </Form>
  );
}

createRoot(document.getElementById("app")).render(<App />);
