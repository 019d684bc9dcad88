import { Projects, type Release, ReleaseOutcome, type ReleasePlan, type ReleaseReport } from "cirrus-db/v1/projects";
import { useState } from "preact/hooks";
import { escapeText } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Loaded, Notice, Prose } from "../components/feedback";
import { Field, Select } from "../components/form";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { time } from "../format";
import { useQuery } from "../requests";
import { db, useSession } from "../session";
import { Changes } from "./changes";
import { LatestShadow } from "./shadow";

/** Without a project, this lists only the projects' names. */
const useReleases = (project: string) =>
  useQuery((signal) => db.raw.send(Projects.method.listReleases, { project }, { signal }), [project], 5000);

export function Releases() {
  const list = useReleases("");
  const [chosen, choose] = useState("");
  const projects = list.data?.projects ?? [];
  const project = projects.includes(chosen) ? chosen : projects[0];
  return (
    <>
      <Card title="Releases" actions={project && <Select label="Project" value={project} options={projects} onChange={choose} />}>
        <Loaded query={list}>{() => (project ? <ReleasesOf key={project} project={project} /> : <NoReleases />)}</Loaded>
      </Card>
      {project && <LatestShadow project={project} />}
    </>
  );
}

function NoReleases() {
  return <Empty title="No releases">`cirrus deploy` applies a project's libraries, schemas, roles and schedules as one release.</Empty>;
}

export function ReleasesOf({ project, onChange }: { project: string; onChange?: () => void }) {
  const list = useReleases(project);
  const [warnings, setWarnings] = useState<string[]>([]);
  const conclude = ({ report }: { report?: ReleaseReport }) => {
    list.reload();
    onChange?.();
    if (report!.outcome === ReleaseOutcome.REFUSED) {
      const problems = report!.problems.map(({ subject, message }) => `${subject}: ${message}`);
      throw new Error(`Nothing was changed. ${problems.join("; ")}`);
    }
    setWarnings(report!.warnings);
  };
  return (
    <Loaded query={list}>
      {({ releases, currentRelease }) => (
        <>
          {warnings.map((warning) => (
            <Notice tone="warning">
              <Prose text={warning} />
            </Notice>
          ))}
          <Table
            label="Releases"
            rows={releases}
            keyOf={({ plan }) => String(plan!.releaseAfter)}
            empty={<NoReleases />}
            columns={[
              ["Release", ({ plan }) => String(plan!.releaseAfter), "narrow"],
              ["State", (release) => stateOf(release, releases, currentRelease), "narrow"],
              ["Changes", ({ plan }) => <Changes plan={plan!} />, "data"],
              ["Deployed", ({ createdAtMs, createdBy }) => timeAndAuthor(createdAtMs, createdBy), "data"],
              ["Rolled back", ({ rolledBackAtMs, rolledBackBy }) => timeAndAuthor(rolledBackAtMs, rolledBackBy), "data"],
              ["Actions", ({ plan }) => <Actions plan={plan!} currentRelease={currentRelease} onAnswer={conclude} />, "actions"],
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

interface ActionsProps {
  plan: ReleasePlan;
  currentRelease: bigint;
  onAnswer: (answer: { report?: ReleaseReport }) => void;
}

/** The buttons are only hidden, so that an open dialog and its refusal stay if a colleague replaces the release. */
function Actions({ plan, currentRelease, onAnswer }: ActionsProps) {
  const { project, releaseBefore, releaseAfter, canaryPercent } = plan;
  const request = { project, fromRelease: releaseAfter, author: useSession().identity.caller };
  const promote = (percent: number) => db.raw.send(Projects.method.promote, { ...request, canaryPercent: percent < 100 ? percent : 0 });
  const isCurrent = releaseAfter === currentRelease;
  return (
    <>
      <DialogButton
        label="Promote"
        look="link"
        isHidden={!isCurrent || canaryPercent === 0}
        title={`Promote release ${releaseAfter} of ${project}?`}
        confirm="Promote it"
        onConfirm={(field) => promote(Number(field("percent"))).then(onAnswer)}
      >
        <Field label="Percent of the users" name="percent" type="number" min={1} max={100} defaultValue="100" required />
      </DialogButton>
      <DialogButton
        label="Roll back"
        look="link"
        isHidden={!isCurrent}
        title={`Roll back release ${releaseAfter} of ${project}?`}
        confirm={releaseBefore > 0 ? `Return to release ${releaseBefore}` : "Undo the first release"}
        isDestructive
        onConfirm={() => db.raw.send(Projects.method.rollback, request).then(onAnswer)}
      >
        <Changes plan={plan} />
        <p>
          <Prose text="These changes are undone, except for schemas. What calls have written stays: `cirrus restore-user --changed-by` undoes that." />
        </p>
      </DialogButton>
    </>
  );
}

/** The states of `cirrus releases`. */
function stateOf({ plan, hasFailed, rolledBackAtMs }: Release, releases: Release[], currentRelease: bigint) {
  const { releaseAfter, canaryPercent } = plan!;
  const canary = releases.find((release) => release.plan!.canaryPercent > 0);
  if (canaryPercent > 0) return <Badge tone="warning">canary, {canaryPercent} %</Badge>;
  if (releaseAfter === currentRelease) return <Badge tone="good">current</Badge>;
  if (hasFailed) return <Badge tone="bad">failed, rolled back</Badge>;
  if (rolledBackAtMs > 0) return <Badge tone="warning">rolled back</Badge>;
  if (releaseAfter === canary?.plan!.releaseBefore) return <Badge tone="good">current for the others</Badge>;
  return <Badge>replaced</Badge>;
}

const timeAndAuthor = (atMs: bigint, author: string) => time(atMs) + (author && ` by ${escapeText(author)}`);
