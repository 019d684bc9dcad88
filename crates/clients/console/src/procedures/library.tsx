import { type Library, type ListLibraryVersionsResponse, Procedures } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import template from "../../../../cli/src/commands/procedures/new/library.lua";
import { utf8 } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Loaded, Notice } from "../components/feedback";
import { Field } from "../components/form";
import { Card, Page, Tabs } from "../components/layout";
import { useDraft } from "../draft";
import { useQuery } from "../requests";
import { db, hasReason, useSession } from "../session";
import { DryRun } from "./dry-run";
import { Errors } from "./errors";
import { Logs } from "./logs";
import { isRemoved, loadSource } from "./lua";
import { LuaEditor } from "./lua-editor";
import { Tests } from "./tests";
import { Versions } from "./versions";

const TABS = { source: "Source", tests: "Tests", releases: "Releases", errors: "Errors", logs: "Logs" };

/** Returns null for a library that was never uploaded. */
async function loadVersions(name: string, signal?: AbortSignal): Promise<ListLibraryVersionsResponse | null> {
  try {
    return await db.raw.send(Procedures.method.listLibraryVersions, { name }, { signal });
  } catch (error) {
    if (hasReason(error, "LIBRARY_NOT_FOUND")) return null;
    throw error;
  }
}

/** Returns the canary, or else the active version. The newest version may have been rolled back. */
function currentOf(library: ListLibraryVersionsResponse | null | undefined): Library | undefined {
  const number = library?.activation?.canaryVersion || library?.activation?.activeVersion;
  return library?.versions.find((one) => one.version === number && !isRemoved(one));
}

export function LibraryPage({ name, tab }: { name: string; tab: string }) {
  const { identity } = useSession();
  const library = useQuery((signal) => loadVersions(name, signal), [], 3000);
  const current = currentOf(library.data);
  const version = current?.version;
  const stored = useQuery(
    async (signal) => (version ? loadSource(name, version, signal) : template.replaceAll("LIBRARY", name)),
    [version],
  );
  const [draft, setDraft] = useDraft(`source.${name}`);
  // The version in which the editing began. Somebody else may replace it meanwhile.
  const [base, setBase] = useDraft(`base.${name}`);
  const edit = (text: string) => {
    if (draft === undefined) setBase(String(version));
    setDraft(text === stored.data ? undefined : text);
  };
  const source = { ...stored, data: draft ?? stored.data };
  const [versionWarnings, setVersionWarnings] = useState<string[]>([]);
  const upload = async (canaryPercent: number) => {
    if (currentOf(await loadVersions(name))?.version !== version) {
      library.reload();
      throw new Error("Nothing was uploaded, since somebody has just changed the library. Look at it first.");
    }
    const request = { name, source: utf8(source.data!), canaryPercent, uploadedBy: identity.caller };
    const { warnings } = await db.raw.send(Procedures.method.uploadLibrary, request);
    // The editor shows the warnings about single lines.
    setVersionWarnings(warnings.filter(({ line }) => line === 0).map(({ message }) => message));
    setDraft(undefined);
    library.reload();
  };
  const { activeVersion = 0n, canaryVersion = 0n, canaryPercent } = library.data?.activation ?? {};
  const badges = (
    <>
      {current && <Badge tone="good">Version {String(activeVersion)} is active</Badge>}
      {canaryVersion > 0 && (
        <Badge tone="warning">
          Version {String(canaryVersion)} is a canary for {canaryPercent} %
        </Badge>
      )}
    </>
  );
  const isEdited = draft !== undefined;
  const buttons = (
    <>
      {isEdited && (
        <DialogButton
          label="Discard"
          title="Discard your changes?"
          confirm="Discard them"
          isDestructive
          onConfirm={async () => setDraft(undefined)}
        >
          <p>What you have typed since the last upload will be lost.</p>
        </DialogButton>
      )}
      <DialogButton
        label="Upload"
        look="primary"
        isHidden={source.data === undefined || library.data?.isDeployed || (current && !isEdited)}
        title={`Upload ${name}?`}
        confirm="Upload it"
        onConfirm={(field) => upload(Number(field("percent")) < 100 ? Number(field("percent")) : 0)}
      >
        <Field
          label="Percent of the users"
          name="percent"
          type="number"
          min={1}
          max={100}
          defaultValue="100"
          required
          readOnly={!current}
          hint="Their calls run this source at once, on real data. Below 100, the release is a canary. It replaces an earlier canary."
        />
      </DialogButton>
    </>
  );
  const absent = <Empty title="No such library">Upload the source first.</Empty>;
  return (
    <Page title={name} parent="procedures" actions={badges}>
      <Tabs base={["procedures", name]} tabs={TABS} current={tab} />
      <Loaded query={library}>
        {(versions) => (
          <>
            {tab === "source" && (
              <div class="columns wide-first">
                <Card title={isEdited || !current ? "Not uploaded" : `Version ${version}`} actions={buttons}>
                  {versions?.isDeployed && (
                    <Notice tone="info">
                      This library belongs to the project {versions.project}. To change it, use <code>cirrus deploy</code>.
                    </Notice>
                  )}
                  {versionWarnings.map((warning) => (
                    <Notice tone="warning">Uploaded, but {warning}.</Notice>
                  ))}
                  {isEdited && current && base !== String(version) && (
                    <Notice tone="warning">
                      Version {String(version)} took effect while you were editing. Your text is not based on it.
                    </Notice>
                  )}
                  <Loaded query={source}>{(text) => <LuaEditor value={text} onChange={edit} />}</Loaded>
                </Card>
                <Card title="Dry run">
                  {versions && current ? <DryRun versions={versions.versions} current={current} isEdited={isEdited} /> : absent}
                </Card>
              </div>
            )}
            {tab === "tests" && <Loaded query={source}>{(text) => <Tests name={name} source={text} />}</Loaded>}
            {tab === "releases" && (versions ? <Versions name={name} library={versions} onChange={library.reload} /> : absent)}
            {tab === "errors" && <Errors library={name} />}
            {tab === "logs" && <Logs library={name} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}
