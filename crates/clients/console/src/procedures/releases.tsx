import { Projects, type Release } from "cirrus-db/v1/projects";
import { useState } from "preact/hooks";
import { escapeText } from "../bytes";
import { Badge, Empty, Loaded } from "../components/feedback";
import { Select } from "../components/form";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { time } from "../format";
import { useQuery } from "../requests";
import { db } from "../session";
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
        <Loaded query={list}>{() => (project ? <ReleasesOf project={project} /> : <NoReleases />)}</Loaded>
      </Card>
      {project && <LatestShadow project={project} />}
    </>
  );
}

function NoReleases() {
  return <Empty title="No releases">`cirrus deploy` applies a project's libraries, schemas, roles and schedules as one release.</Empty>;
}

function ReleasesOf({ project }: { project: string }) {
  const list = useReleases(project);
  return (
    <Loaded query={list}>
      {({ releases, currentRelease }) => (
        <Table
          label="Releases"
          rows={releases}
          empty={<NoReleases />}
          columns={[
            ["Release", (release) => numberAndState(release, currentRelease), "narrow"],
            ["Changes", ({ plan }) => <Changes plan={plan!} />, "data"],
            ["Deployed", ({ createdAtMs, createdBy }) => timeAndAuthor(createdAtMs, createdBy), "data"],
            ["Rolled back", ({ rolledBackAtMs, rolledBackBy }) => timeAndAuthor(rolledBackAtMs, rolledBackBy), "data"],
          ]}
        />
      )}
    </Loaded>
  );
}

function numberAndState({ plan, rolledBackAtMs }: Release, currentRelease: bigint) {
  const number = plan!.releaseAfter;
  return (
    <>
      {String(number)} {number === currentRelease && <Badge tone="good">current</Badge>}
      {rolledBackAtMs > 0 && <Badge tone="warning">rolled back</Badge>}
    </>
  );
}

const timeAndAuthor = (atMs: bigint, author: string) => time(atMs) + (author && ` by ${escapeText(author)}`);
