import assert from "node:assert/strict";
import { test } from "node:test";
import { GetMetricsResponseSchema, StatusResponseSchema } from "cirrus-db/v1/cluster";
import { launch, Visitor } from "../browser.js";
import { TestCluster } from "../nodes/cluster.js";
import { answer } from "./answer.js";

const OLD = { version: "0.3.0", featureLevelMax: 3 };
const NEW = { version: "0.4.0", featureLevelMax: 4 };

test("an unfinished upgrade does not look like a failure", async (context) => {
  const cluster = await TestCluster.start(1);
  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);
  const { page } = visitor;
  const nodes = [{ nodeId: 1n, details: NEW }, { nodeId: 2n }, { nodeId: 3n, details: OLD }];
  const status = { answeringNodeId: 1n, version: NEW.version, featureLevel: 3, nodes };
  const metrics = { unreachableNodeIds: [2n] };
  await page.route("**/cirrus.v1.Cluster/Status", (route) => route.fulfill(answer(StatusResponseSchema, status)));
  await page.route("**/cirrus.v1.Cluster/GetMetrics", (route) => route.fulfill(answer(GetMetricsResponseSchema, metrics)));

  await visitor.sees("versions 0.3.0 and 0.4.0");
  await visitor.sees("node 2, which did not answer");

  status.nodes = nodes.map(({ nodeId }) => ({ nodeId, details: NEW }));
  await visitor.sees("cirrus upgrade finalize");
  await visitor.go("users/ada/timers");
  await visitor.sees("Nothing is waiting");
  assert.deepEqual(visitor.problems, []);
  await cluster.stop();
});
