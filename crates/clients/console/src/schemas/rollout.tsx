import { Sql, type SqlRollout, type SqlRolloutOptions, SqlRolloutState as State } from "cirrus-db/v1/sql";
import { DialogButton } from "../components/dialog";
import { Badge, Failure, Notice, type Tone } from "../components/feedback";
import { Field, type Fields } from "../components/form";
import { Card } from "../components/layout";
import { capitalized, count, words } from "../format";
import { useAction } from "../requests";
import { db } from "../session";

const TONES: Partial<Record<State, Tone>> = {
  [State.RUNNING]: "info",
  [State.PAUSED]: "warning",
  [State.STOPPED]: "bad",
  [State.DONE]: "good",
};

export function RolloutBadge({ rollout: { state } }: { rollout: SqlRollout }) {
  return <Badge tone={TONES[state]}>{words(State[state])}</Badge>;
}

export function RolloutFields({ percent = 10, databasesPerSecond = 100, failuresMax = 0n }: Partial<SqlRolloutOptions>) {
  return (
    <>
      <Field
        label="Percent of the users"
        name="percent"
        type="number"
        min={1}
        max={100}
        defaultValue={`${percent}`}
        required
        hint="Below 100, the rollout pauses after this canary."
      />
      <Field label="Databases per second" name="rate" type="number" min={1} max={10_000} defaultValue={`${databasesPerSecond}`} required />
      <Field label="Failures to tolerate" name="failures" type="number" min={0} defaultValue={`${failuresMax}`} required />
    </>
  );
}

export const rolloutOptions = (field: Fields) => ({
  percent: Number(field("percent")),
  databasesPerSecond: Number(field("rate")),
  failuresMax: BigInt(Number(field("failures"))),
});

export function Rollout({
  dbname,
  rollout,
  total,
  onChange,
}: {
  dbname: string;
  rollout: SqlRollout;
  total: number | undefined;
  onChange: () => void;
}) {
  const { version, state, options, examined, upgraded, failed, note } = rollout;
  const change = (state: State, field?: Fields) =>
    db.raw.send(Sql.method.changeRollout, { dbname, state, options: field && rolloutOptions(field) }).then(onChange);
  const pause = useAction(() => change(State.PAUSED));
  const actions = state !== State.DONE && (
    <>
      {state === State.RUNNING ? (
        <button onClick={() => pause.run()} aria-busy={pause.isRunning}>
          Pause
        </button>
      ) : (
        <DialogButton
          label="Resume"
          look="primary"
          title="Resume the rollout"
          confirm="Go on"
          onConfirm={(field) => change(State.RUNNING, field)}
        >
          <RolloutFields {...options} />
        </DialogButton>
      )}
      <DialogButton label="Finish" title="Finish the rollout?" confirm="Finish it" isDestructive onConfirm={() => change(State.DONE)}>
        <p>Each remaining database will be upgraded by its next request. One whose upgrade fails can then only be read.</p>
      </DialogButton>
    </>
  );
  return (
    <Card title={`Rollout of version ${version}`} actions={actions}>
      <p>
        <RolloutBadge rollout={rollout} /> {count(examined)} looked at, {count(upgraded)} upgraded, {count(failed)} failed, for{" "}
        {options?.percent} % of the users
      </p>
      {state !== State.DONE && <progress aria-label="Upgraded databases" value={total ? Number(upgraded) : 0} max={total || 1} />}
      {note && <Notice tone={TONES[state] ?? "neutral"}>{capitalized(note)}.</Notice>}
      <Failure error={pause.error} />
    </Card>
  );
}
