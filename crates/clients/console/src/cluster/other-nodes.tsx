import type { StatusResponse } from "cirrus-db/v1/cluster";

/** Links to this page on the other nodes. */
export function OtherNodes({ status }: { status: StatusResponse }) {
  const others = status.nodes.filter((node) => node.nodeId !== status.answeringNodeId);
  const links = others.map((node, index) => (
    <>
      {index > 0 && ", "}
      <a href={`${location.protocol}//${node.httpAddress}/${location.hash}`}>node {String(node.nodeId)}</a>
    </>
  ));
  return others.length === 0 ? null : <>Open this page on {links}.</>;
}
