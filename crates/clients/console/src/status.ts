// The cluster's status, for pages that depend on how far an upgrade has come.
import type { StatusResponse } from "cirrus-db/v1/cluster";
import { createContext } from "preact";
import { useContext } from "preact/hooks";

/** The feature level of version 0.3, which has added the console, its figures, and timers. */
export const LEVEL_OF_0_3 = 3;

export const StatusContext = createContext<StatusResponse | undefined>(undefined);
export const useStatus = (): StatusResponse | undefined => useContext(StatusContext);

/** The versions of the nodes that answer, the oldest first. */
export function versions(status: StatusResponse): string[] {
  const distinct = new Set([status.version, ...status.nodes.flatMap((node) => node.details?.version ?? [])]);
  return [...distinct].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
}

export function isUpgrading(status: StatusResponse): boolean {
  return versions(status).length > 1 || status.nodes.some(({ details }) => details && details.featureLevelMax > status.featureLevel);
}

export function predatesConsole(status: StatusResponse | undefined, nodeId: bigint): boolean {
  const details = status?.nodes.find((node) => node.nodeId === nodeId)?.details;
  return details !== undefined && details.featureLevelMax < LEVEL_OF_0_3;
}
