import { useState } from "preact/hooks";
import { Failure } from "./components/feedback";
import { Field, type Fields, Form } from "./components/form";
import { Icon } from "./components/icon";
import { useAction } from "./requests";
import { hasToken, signIn } from "./session";

export function SignIn({ refusal }: { refusal: unknown }) {
  const [byToken, setByToken] = useState(true);
  const action = useAction((field: Fields) =>
    signIn(byToken ? { token: field("token") } : { login: { account: field("account"), password: field("password") } }),
  );
  return (
    <main class="sign-in">
      <Form class="card padded stack" onSubmit={action.run}>
        <h1 class="brand">
          <Icon name="logo" /> Sign in to Cirrus
        </h1>
        {byToken ? (
          <Field
            key="token"
            label="Token"
            name="token"
            type="password"
            required
            autofocus
            hint="`cirrus token create` prints one. It stays in this tab."
          />
        ) : (
          <>
            <Field label="Account" name="account" autocomplete="username" required />
            <Field label="Password" name="password" type="password" autocomplete="current-password" required />
          </>
        )}
        <Failure error={action.error ?? (hasToken ? refusal : undefined)} />
        <button class="primary" aria-busy={action.isRunning}>
          Sign in
        </button>
        <button type="button" class="link" onClick={() => setByToken(!byToken)}>
          Use a {byToken ? "password" : "token"} instead
        </button>
      </Form>
    </main>
  );
}
