import { Sql, type SqlSchema } from "cirrus-db/v1/sql";
import { escapeBytes } from "../bytes";
import { Badge, Empty, Loaded, Requires } from "../components/feedback";
import { Card, Page } from "../components/layout";
import { Table } from "../components/table";
import { count, sum, time } from "../format";
import { useQuery } from "../requests";
import { href } from "../route";
import { db } from "../session";
import { NextVersion } from "./next-version";
import { Rollout, RolloutBadge } from "./rollout";

export function SchemasPage({ dbname }: { dbname: string | undefined }) {
  return (
    <Page title={dbname ?? "Schemas"} parent={dbname && "schemas"}>
      <Requires right="schema">
        <Schemas dbname={dbname} />
      </Requires>
    </Page>
  );
}

function Schemas({ dbname }: { dbname: string | undefined }) {
  const all = useQuery((signal) => db.raw.send(Sql.method.listSchemas, {}, { signal }), [], 1000);
  return (
    <Loaded query={all}>
      {({ schemas }) => {
        const schema = schemas.find((one) => one.dbname === dbname);
        if (schema) return <Schema schema={schema} onChange={all.reload} />;
        if (dbname !== undefined) return <Empty title="This dbname has no schema" />;
        return (
          <Card title="All schemas">
            <Table
              label="Schemas"
              rows={schemas}
              empty={<Empty title="No dbname has a schema">Store one with `cirrus sql schema set`.</Empty>}
              columns={[
                ["Dbname", (one) => <a href={href("schemas", one.dbname)}>{one.dbname}</a>, "data"],
                ["Version", ({ version }) => String(version), "number"],
                ["Since", ({ createdAtMs }) => time(createdAtMs), "narrow"],
                ["Foreign keys", ({ foreignKeys }) => (foreignKeys ? "on" : "off"), "narrow"],
                ["Rollout", ({ rollout }) => (rollout ? <RolloutBadge rollout={rollout} /> : "–"), "narrow"],
              ]}
            />
          </Card>
        );
      }}
    </Loaded>
  );
}

function Schema({ schema: { dbname, version, rollout }, onChange }: { schema: SqlSchema; onChange: () => void }) {
  // This reads the entry of every database, so it is asked for rarely.
  const status = useQuery((signal) => db.raw.send(Sql.method.schemaStatus, { dbname }, { signal }), [version, rollout?.state], 10_000);
  const total = status.data && sum(status.data.versions.map(({ databases }) => databases));
  return (
    <>
      {rollout && <Rollout dbname={dbname} rollout={rollout} total={total} onChange={onChange} />}
      <Loaded query={status}>
        {({ versions, failed, failures, withdrawnVersions }) => (
          <>
            <Card title="Databases">
              <Table
                label="Databases by version"
                rows={versions.toReversed()}
                empty={<Empty title="No user has this database yet" />}
                columns={[
                  [
                    "Version",
                    (one) => (
                      <>
                        {String(one.version)} {one.version === version && <Badge tone="good">newest</Badge>}
                        {withdrawnVersions.some((withdrawn) => withdrawn.version === one.version) && (
                          <Badge tone="warning">withdrawn</Badge>
                        )}
                      </>
                    ),
                  ],
                  ["Databases", ({ databases }) => count(databases), "number"],
                ]}
              />
            </Card>
            {failed > 0 && (
              <Card title={`Failed upgrades: ${count(failed)}`}>
                <Table
                  label="Failed upgrades"
                  rows={failures.map(({ database, upgradeFailure }) => ({ user: escapeBytes(database!.user), ...upgradeFailure! }))}
                  columns={[
                    ["User", ({ user }) => <a href={href("users", user, "databases")}>{user}</a>, "data"],
                    ["When", ({ failedAtMs }) => time(failedAtMs), "narrow"],
                    ["Error", ({ message }) => message, "data"],
                  ]}
                />
              </Card>
            )}
          </>
        )}
      </Loaded>
      <NextVersion dbname={dbname} version={version} onChange={onChange} />
    </>
  );
}
