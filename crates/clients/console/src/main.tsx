import { render } from "preact";
import { Shell } from "./shell";
import { Loaded } from "./components/feedback";
import { useQuery } from "./requests";
import { hasReason, loadSession, SessionContext } from "./session";
import { SignIn } from "./sign-in";
import { applyTheme } from "./theme";

function App() {
  const session = useQuery(loadSession, []);
  if (hasReason(session.error, "UNAUTHENTICATED")) return <SignIn refusal={session.error} />;
  if (session.data === undefined)
    return (
      <main class="sign-in">
        <Loaded query={session}>{() => null}</Loaded>
      </main>
    );
  return (
    <SessionContext.Provider value={session.data}>
      <Shell />
    </SessionContext.Provider>
  );
}

applyTheme();
render(<App />, document.getElementById("app")!);
