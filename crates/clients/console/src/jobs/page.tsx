import { DialogButton } from "../components/dialog";
import { Badge, Empty, Failure, Loaded, Notice, Prose, type Tone } from "../components/feedback";
import { Card, Page } from "../components/layout";
import { Table } from "../components/table";
import { capitalized, listed } from "../format";
import { useQuery } from "../requests";
import { useSession } from "../session";
import { type Job, JOB_RIGHTS, listJobs } from "./list";

const TONES: Record<Job["state"], Tone> = { running: "info", cancelling: "neutral", paused: "warning", failed: "bad" };

export function JobsPage() {
  const { may } = useSession();
  const missingRights = JOB_RIGHTS.filter((right) => !may[right]).map((right) => `\`${right}\``);
  if (missingRights.length === JOB_RIGHTS.length)
    return (
      <Page title="Jobs">
        <Empty title="You may not see this">{`This page needs one of the ${listed("permission", missingRights)}.`}</Empty>
      </Page>
    );
  return (
    <Page title="Jobs">
      {missingRights.length > 0 && (
        <Notice tone="info">
          <Prose text={`To see all kinds of jobs, you also need the ${listed("permission", missingRights)}.`} />
        </Notice>
      )}
      <Card title="Unfinished jobs">
        <Jobs />
      </Card>
    </Page>
  );
}

function Jobs() {
  const { may } = useSession();
  const listing = useQuery((signal) => listJobs(may, signal), [], 1000);
  const empty = (
    <Empty title="No job is running">Backfills, backups, restores, schema rollouts and moves of shards show here until they end.</Empty>
  );
  return (
    <Loaded query={listing}>
      {({ jobs, errors }) => (
        <>
          {errors.length > 0 && <p>Some jobs may be missing:</p>}
          <Failure error={errors[0]} />
          <Table
            label="Jobs"
            rows={jobs}
            keyOf={({ name }) => name}
            empty={errors.length > 0 ? null : empty}
            columns={[
              ["Job", ({ name }) => name, "narrow"],
              ["State", ({ state }) => <Badge tone={TONES[state]}>{state}</Badge>, "narrow"],
              ["Progress", (job) => <Progress job={job} />],
              ["Actions", (job) => <CancelButton job={job} onCancel={listing.reload} />, "actions"],
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

function Progress({ job: { name, progress, amount, problem } }: { job: Job }) {
  return (
    <div class="stack">
      <p>{progress}</p>
      {amount && <progress aria-label={`Progress of ${name}`} value={Number(amount.done)} max={Number(amount.total) || 1} />}
      {problem && (
        <Notice tone="warning">
          <Prose text={capitalized(problem)} />
        </Notice>
      )}
    </div>
  );
}

function CancelButton({ job: { name, state, cancellation }, onCancel }: { job: Job; onCancel: () => void }) {
  if (!cancellation) return null;
  const { verb, consequence, send } = cancellation;
  return (
    <DialogButton
      label={verb}
      look="link"
      isHidden={verb === "Pause" ? state !== "running" : state === "cancelling"}
      title={`${verb} ${name}?`}
      confirm={`${verb} it`}
      isDestructive={verb === "End"}
      onConfirm={() => send().then(onCancel)}
    >
      <p>
        <Prose text={consequence} />
      </p>
    </DialogButton>
  );
}
