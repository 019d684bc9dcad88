import { Procedures, type Timer, TimerAction, TimerState } from "cirrus-db/v1/procedures";
import { escapeBytes, escapeText, unescapeBytes } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Failure, Loaded } from "../components/feedback";
import { Card } from "../components/layout";
import { Name } from "../components/name";
import { PAGE_ROWS, Table, usePages } from "../components/table";
import { time, words } from "../format";
import { useAction, useQuery } from "../requests";
import { db } from "../session";

const nameOf = ({ id }: Timer) =>
  id!.receiver.length > 0 ? `message ${id!.sequence} to ${escapeBytes(id!.receiver)}` : `timer ${escapeBytes(id!.name)}`;

export function Timers({ user }: { user: string }) {
  const [pageToken, pageButtons] = usePages<Uint8Array>(new Uint8Array());
  const request = { user: unescapeBytes(user), pageSize: PAGE_ROWS, pageToken };
  const page = useQuery((signal) => db.raw.send(Procedures.method.listTimers, request, { signal }), [pageToken], 2000);
  const change = async (timer: Timer, action: TimerAction) => {
    const { changed } = await db.raw.send(Procedures.method.changeTimers, { timers: [timer], action });
    if (changed === 0) throw new Error(`The ${nameOf(timer)} has run or was replaced meanwhile.`);
    page.reload();
  };
  const retry = useAction((timer: Timer) => change(timer, TimerAction.RETRY));
  const actions = (timer: Timer) => (
    <>
      {timer.state !== TimerState.WAITING && (
        <button class="link" onClick={() => retry.run(timer)}>
          Retry
        </button>
      )}
      <DialogButton
        label="Drop"
        look="link"
        title={`Drop the ${nameOf(timer)}?`}
        confirm="Drop it"
        isDestructive
        onConfirm={() => change(timer, TimerAction.DROP)}
      >
        <p>
          Its value will be lost, and <code>{timer.procedure}</code> will never run for it.
        </p>
      </DialogButton>
    </>
  );
  return (
    <Card title="Timers and undelivered messages">
      <Failure error={retry.error} />
      <Loaded query={page}>
        {({ timers, nextPageToken }) => (
          <>
            <Table
              label="Timers"
              rows={timers}
              keyOf={nameOf}
              empty={<Empty title="Nothing is waiting">Procedures create these with `timer.set` and `send`.</Empty>}
              columns={[
                ["Name", nameOf, "data"],
                ["Handler", ({ procedure }) => <Name text={procedure} />, "data"],
                [
                  "State",
                  ({ state }) => <Badge tone={state === TimerState.WAITING ? "neutral" : "warning"}>{words(TimerState[state])}</Badge>,
                  "narrow",
                ],
                ["Due", ({ dueAtMs, pause }) => (pause ? `after pause ${escapeText(pause, 100)}` : time(dueAtMs)), "narrow"],
                ["Attempts", ({ attempts }) => attempts, "number"],
                ["Last error", ({ failure }) => escapeText(failure?.message ?? "–", 1000), "data"],
                ["Actions", actions, "actions"],
              ]}
            />
            {pageButtons(nextPageToken.length > 0 ? nextPageToken : undefined)}
          </>
        )}
      </Loaded>
    </Card>
  );
}
