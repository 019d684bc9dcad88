import { Procedures } from "cirrus-db/v1/procedures";
import { DialogButton } from "../components/dialog";
import { Empty, Loaded, Requires } from "../components/feedback";
import { Field } from "../components/form";
import { Card, Page } from "../components/layout";
import { Table } from "../components/table";
import { time } from "../format";
import { useQuery } from "../requests";
import { href, navigate } from "../route";
import { db, useSession } from "../session";
import { Functions } from "./functions";
import { LibraryPage } from "./library";
import { Logs } from "./logs";
import { isRemoved } from "./lua";
import { Releases } from "./releases";

export function ProceduresPage({ name, tab = "source" }: { name: string | undefined; tab: string | undefined }) {
  if (useSession().may.upload && name !== undefined) return <LibraryPage name={name} tab={tab} />;
  return (
    <Page title="Procedures">
      <Requires right="upload">
        <Libraries />
        <Functions />
        <Releases />
        <Logs library="" />
      </Requires>
    </Page>
  );
}

function Libraries() {
  const list = useQuery((signal) => db.raw.send(Procedures.method.listLibraries, {}, { signal }), [], 5000);
  const create = (
    <DialogButton
      label="New library"
      look="primary"
      title="New library"
      confirm="Open the editor"
      onConfirm={async (field) => navigate("procedures", field("name"))}
    >
      <Field label="Name" name="name" required pattern="[\w\-]{1,64}" hint="Up to 64 letters, digits, `_` and `-`." />
    </DialogButton>
  );
  return (
    <Card title="Libraries" actions={create}>
      <Loaded query={list}>
        {({ libraries }) => (
          <Table
            label="Libraries"
            rows={libraries.filter((library) => !isRemoved(library))}
            empty={
              <Empty title="No libraries">
                A library is a Lua file whose functions run next to the data. Write one here, or use `cirrus proc upload`.
              </Empty>
            }
            columns={[
              ["Library", ({ name }) => <a href={href("procedures", name)}>{name}</a>, "data"],
              ["Functions", ({ functions }) => functions.join(", "), "data"],
              ["Version", ({ version }) => String(version), "number"],
              ["Uploaded", ({ uploadedAtMs }) => time(uploadedAtMs), "narrow"],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
