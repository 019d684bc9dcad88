import { DefinitionKind, ReleaseAction, type ReleaseChange, type ReleasePlan } from "cirrus-db/v1/projects";
import { escapeText } from "../bytes";
import { words } from "../format";

/** What a release changes, with a line for each definition. A canary's lines have details, such as a library's own share. */
export function Changes({ plan }: { plan: ReleasePlan }) {
  return (
    <div>
      {plan.changes.map((change) => (
        <div>
          {describe(change)} {plan.canaryPercent > 0 && change.detail && <span class="muted">({escapeText(change.detail)})</span>}
        </div>
      ))}
    </div>
  );
}

function describe({ kind, name, action, versionBefore, versionAfter }: ReleaseChange): string {
  const change = `${words(DefinitionKind[kind])} ${escapeText(name)}: ${words(ReleaseAction[action])}`;
  const versions = [...new Set([versionBefore, versionAfter])].filter((version) => version > 0);
  return versions.length > 0 ? `${change}, version ${versions.join(" → ")}` : change;
}
