import { Access } from "cirrus-db/v1/access";
import { unescapeBytes } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Loaded, MissingNodes } from "../components/feedback";
import { Field, type Fields } from "../components/form";
import { Stat } from "../components/layout";
import { rounded, size } from "../format";
import { useQuery } from "../requests";
import { db, useSession } from "../session";

export function Usage({ user }: { user: string }) {
  const { may } = useSession();
  const name = unescapeBytes(user);
  const usage = useQuery((signal) => db.raw.send(Access.method.getUsage, { user: name }, { signal, timeoutMs: 60_000 }), []);
  const setQuota = async (field: Fields) => {
    const value = {
      user: name,
      storedBytes: BigInt(Number(field("bytes"))),
      requestsPerSecond: Number(field("requests")),
      cpuPercent: Number(field("cpu")),
    };
    await db.raw.send(Access.method.changeAccess, { change: { case: "setQuota", value } });
    usage.reload();
  };
  return (
    <Loaded query={usage}>
      {({ users, unreachableNodeIds }) => {
        const { storedBytes, requestsPerSecond, cpuPercent, refusedPerSecond, quota } = users[0]!;
        return (
          <>
            <div class="tiles small">
              <Limited label="Stored" used={Number(storedBytes)} limit={Number(quota?.storedBytes ?? 0)} format={size} />
              <Limited label="Requests a second" used={requestsPerSecond} limit={quota?.requestsPerSecond} format={rounded} />
              <Limited label="Processor" used={cpuPercent} limit={quota?.cpuPercent} format={(value) => `${value.toFixed(1)} %`} />
              <Stat label="Refused a second" value={rounded(refusedPerSecond)} />
            </div>
            <MissingNodes ids={unreachableNodeIds} />
            <div class="row">
              {may.access && (
                <DialogButton label="Set the quota" look="primary" title={`The quota of ${user}`} confirm="Save" onConfirm={setQuota}>
                  <p>An empty field means no limit. If all are empty, the quota for every user applies.</p>
                  <Field label="Stored bytes" name="bytes" type="number" min={1} defaultValue={String(quota?.storedBytes || "")} />
                  <Field
                    label="Requests a second"
                    name="requests"
                    type="number"
                    min={1}
                    defaultValue={String(quota?.requestsPerSecond || "")}
                  />
                  <Field label="Percent of one processor" name="cpu" type="number" min={1} defaultValue={String(quota?.cpuPercent || "")} />
                </DialogButton>
              )}
              <button onClick={usage.reload}>Measure again</button>
            </div>
          </>
        );
      }}
    </Loaded>
  );
}

function Limited({
  label,
  used,
  limit,
  format,
}: {
  label: string;
  used: number;
  limit: number | undefined;
  format: (value: number) => string;
}) {
  return (
    <Stat label={label} value={format(used)}>
      {limit ? (
        <label>
          of {format(limit)}
          <progress value={used} max={limit} />
        </label>
      ) : (
        "no limit"
      )}
    </Stat>
  );
}
