import { type ListLibraryVersionsResponse, Procedures } from "cirrus-db/v1/procedures";
import { useState } from "preact/hooks";
import template from "../../../../cli/src/commands/procedures/new/library.lua";
import { utf8 } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Badge, Empty, Failure, Loaded, Notice } from "../components/feedback";
import { Card, Page, Tabs } from "../components/layout";
import { useDraft } from "../draft";
import { useAction, useQuery } from "../requests";
import { href } from "../route";
import { db, hasReason, useSession } from "../session";
import { DryRun } from "./dry-run";
import { Errors } from "./errors";
import { Logs } from "./logs";
import { loadSource } from "./lua";
import { LuaEditor } from "./lua-editor";
import { Tests } from "./tests";
import { Versions } from "./versions";

const TABS = { source: "Source", tests: "Tests", versions: "Versions", errors: "Errors", logs: "Logs" };

/** Returns null for a library that was never saved. */
async function loadVersions(name: string, signal?: AbortSignal): Promise<ListLibraryVersionsResponse | null> {
  try {
    return await db.raw.send(Procedures.method.listLibraryVersions, { name }, { signal });
  } catch (error) {
    if (hasReason(error, "LIBRARY_NOT_FOUND")) return null;
    throw error;
  }
}

export function LibraryPage({ name, tab }: { name: string; tab: string }) {
  const { identity } = useSession();
  const library = useQuery((signal) => loadVersions(name, signal), [], 3000);
  const newest = library.data?.versions.at(-1)?.version;
  const stored = useQuery(async (signal) => (newest ? loadSource(name, newest, signal) : template.replaceAll("LIBRARY", name)), [newest]);
  const [draft, setDraft] = useDraft(`source.${name}`);
  // The version in which the editing began. Somebody else may save another one meanwhile.
  const [base, setBase] = useDraft(`base.${name}`);
  const edit = (text: string) => {
    if (draft === undefined) setBase(String(newest));
    setDraft(text === stored.data ? undefined : text);
  };
  const source = { ...stored, data: draft ?? stored.data };
  const [versionWarning, setVersionWarning] = useState<string>();
  const save = useAction(async () => {
    if ((await loadVersions(name))?.versions.at(-1)?.version !== newest) {
      library.reload();
      throw new Error("Nothing was saved, since somebody has just saved another version. Look at it first.");
    }
    const request = { name, source: utf8(source.data!), stageOnly: newest !== undefined, uploadedBy: identity.caller };
    const { warnings } = await db.raw.send(Procedures.method.uploadLibrary, request);
    // The editor shows the warnings about single lines.
    setVersionWarning(warnings.find((warning) => warning.line === 0)?.message);
    setDraft(undefined);
    library.reload();
  });
  const { activeVersion = 0n, canaryVersion = 0n, canaryPercent } = library.data?.activation ?? {};
  const badges = (
    <>
      {activeVersion > 0 && <Badge tone="good">Version {String(activeVersion)} is active</Badge>}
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
          <p>What you have typed since the last saved version will be lost.</p>
        </DialogButton>
      )}
      <button class="primary" disabled={newest !== undefined && !isEdited} aria-busy={save.isRunning} onClick={() => save.run()}>
        {newest ? "Save as a new version" : "Save and activate"}
      </button>
    </>
  );
  const unsaved = <Empty title="Nothing is saved yet">Save the source first.</Empty>;
  return (
    <Page title={name} parent="procedures" actions={badges}>
      <Tabs base={["procedures", name]} tabs={TABS} current={tab} />
      <Loaded query={library}>
        {(versions) => (
          <>
            {tab === "source" && (
              <div class="columns wide-first">
                <Card title={isEdited || !newest ? "Not saved" : `Version ${newest}`} actions={buttons}>
                  <Failure error={save.error} />
                  {versionWarning && <Notice tone="warning">Saved, but {versionWarning}.</Notice>}
                  {isEdited && newest !== undefined && base !== String(newest) && (
                    <Notice tone="warning">Version {String(newest)} was saved while you were editing. Your text lacks its changes.</Notice>
                  )}
                  {!isEdited && newest !== undefined && newest !== activeVersion && newest !== canaryVersion && (
                    <Notice tone="info">
                      Version {String(newest)} is saved, but runs no calls. Try it, and then{" "}
                      <a href={href("procedures", name, "versions")}>roll it out</a>.
                    </Notice>
                  )}
                  <div class="stack" inert={save.isRunning}>
                    <Loaded query={source}>{(text) => <LuaEditor value={text} onChange={edit} />}</Loaded>
                  </div>
                </Card>
                <Card title="Dry run">{versions ? <DryRun versions={versions.versions} isEdited={isEdited} /> : unsaved}</Card>
              </div>
            )}
            {tab === "tests" && <Loaded query={source}>{(text) => <Tests name={name} source={text} />}</Loaded>}
            {tab === "versions" && (versions ? <Versions name={name} library={versions} onChange={library.reload} /> : unsaved)}
            {tab === "errors" && <Errors library={name} />}
            {tab === "logs" && <Logs library={name} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}
