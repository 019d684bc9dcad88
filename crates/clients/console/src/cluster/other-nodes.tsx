import type { StatusResponse } from "cirrus-db/v1/cluster";
import { predatesConsole } from "../status";

/** Links to this page on the other nodes that have a console. */
export function OtherNodes({ status }: { status: StatusResponse }) {
  const others = status.nodes.filter((node) => node.nodeId !== status.answeringNodeId && !predatesConsole(status, node.nodeId));
  const links = others.map((node, index) => (
    <>
      {index > 0 && ", "}
      <a href={`${location.protocol}//${node.httpAddress}/${location.hash}`}>node {String(node.nodeId)}</a>
    </>
  ));
  return others.length === 0 ? null : <>Open this page on {links}.</>;
}
