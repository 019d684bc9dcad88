// The cluster's status, for pages that depend on how far an upgrade has come.
import type { StatusResponse } from "cirrus-db/v1/cluster";

/** The versions of the nodes that answer, the oldest first. */
export function versions(status: StatusResponse): string[] {
  const distinct = new Set([status.version, ...status.nodes.flatMap((node) => node.details?.version ?? [])]);
  return [...distinct].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
}

export function isUpgrading(status: StatusResponse): boolean {
  return versions(status).length > 1 || status.nodes.some(({ details }) => details && details.featureLevelMax > status.featureLevel);
}
