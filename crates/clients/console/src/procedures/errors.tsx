import { type CallErrorGroup, Procedures } from "cirrus-db/v1/procedures";
import { escapeBytes, escapeText, preview, utf8 } from "../bytes";
import { Badge, Empty, Loaded, MissingNodes, Notice } from "../components/feedback";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { count, counted, time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";

/** A library's failed calls, grouped by their causes. */
export function Errors({ library }: { library: string }) {
  const errors = useQuery((signal) => db.raw.send(Procedures.method.listCallErrors, { library }, { signal }), [library], 3000);
  return (
    <Card title="Failed calls">
      <Loaded query={errors}>
        {({ groups, omittedGroups, unreachableNodeIds }) => (
          <>
            <MissingNodes ids={unreachableNodeIds} />
            {omittedGroups > 0 && <Notice tone="info">Not shown: {counted(omittedGroups, "older cause")}.</Notice>}
            <Table
              label="Failed calls"
              rows={groups}
              empty={<Empty title="No failed calls on record">A node remembers them until it restarts.</Empty>}
              columns={[
                ["Cause", cause, "narrow"],
                ["Calls", (group) => count(group.count), "number"],
                ["Latest error", messageAndStack, "data"],
                ["Latest call", latestCall, "data"],
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function cause(group: CallErrorGroup) {
  return (
    <>
      <div>{`${group.library}@${group.libraryVersion}.${group.function}`}</div>
      {group.chosenCode ? <Badge>refused with {group.chosenCode}</Badge> : <Badge tone="bad">{group.reason}</Badge>}
    </>
  );
}

function messageAndStack({ message, stack }: CallErrorGroup) {
  return (
    <>
      <div>{escapeBytes(utf8(message))}</div>
      {stack.map((frame) => (
        <div>{`at ${escapeText(frame.library)}:${frame.line}${frame.function && ` in ${frame.function}`}`}</div>
      ))}
    </>
  );
}

function latestCall(group: CallErrorGroup) {
  return (
    <>
      <div>{`${time(group.lastAtMs)}, node ${group.nodeId}`}</div>
      <div>user {preview(group.user)}</div>
      {group.caller && <div>caller {group.caller}</div>}
      {group.endUser.length > 0 && <div>end user {preview(group.endUser)}</div>}
      {group.requestId && <div>request {group.requestId}</div>}
    </>
  );
}
