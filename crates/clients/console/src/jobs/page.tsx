import { Cluster, type Job, JobKind, JobState } from "cirrus-db/v1/cluster";
import { escapeText } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Failure, Loaded, Notice, Prose, type Tone } from "../components/feedback";
import { Card, Page } from "../components/layout";
import { Table } from "../components/table";
import { capitalized, listed } from "../format";
import { useQuery } from "../requests";
import { db, type Right, useSession } from "../session";
import { cancellationOf } from "./cancellation";

/** Each kind of job needs one of these, both to be listed and to be cancelled. */
const JOB_RIGHTS: Right[] = ["backup", "cluster", "upload", "schema"];

const TONES: Partial<Record<JobState, Tone>> = { [JobState.RUNNING]: "info", [JobState.PAUSED]: "warning", [JobState.FAILED]: "bad" };

async function listJobs(signal: AbortSignal): Promise<{ jobs: Job[]; errors: string[] }> {
  const { jobs, failures } = await db.raw.send(Cluster.method.listJobs, {}, { signal });
  // The page says by itself which permissions are missing.
  const errors = failures.filter(({ reason }) => reason !== "PERMISSION_DENIED").map(({ message }) => message);
  return { jobs, errors };
}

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
  const listing = useQuery(listJobs, [], 1000);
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
              ["Job", ({ name }) => escapeText(name), "narrow"],
              ["State", ({ state }) => <Badge tone={TONES[state] ?? "neutral"}>{JobState[state].toLowerCase()}</Badge>, "narrow"],
              ["Progress", (job) => <Progress job={job} />],
              ["Actions", (job) => <CancelButton job={job} onCancel={listing.reload} />, "actions"],
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

function Progress({ job: { name, kind, progress, done, total, problem } }: { job: Job }) {
  // A backfill's text begins with its procedure's name.
  const text = kind === JobKind.BACKFILL ? progress : capitalized(progress);
  return (
    <div class="stack">
      <p>{escapeText(text)}</p>
      {total > 0 && <progress aria-label={`Progress of ${name}`} value={Number(done)} max={Number(total)} />}
      {problem && (
        <Notice tone="warning">
          <Prose text={capitalized(problem)} />
        </Notice>
      )}
    </div>
  );
}

function CancelButton({ job, onCancel }: { job: Job; onCancel: () => void }) {
  const cancellation = cancellationOf(job);
  if (!cancellation) return null;
  const { verb, consequence, send } = cancellation;
  return (
    <DialogButton
      label={verb}
      look="link"
      isHidden={verb === "Pause" ? job.state !== JobState.RUNNING : job.state === JobState.CANCELLING}
      title={`${verb} ${escapeText(job.name)}?`}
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
