// For runtimes that send each request by itself. The entry `imports` in package.json chooses between this file and dispatcher.ts.
import type { Pipelining } from "../attempt.js";
import type { Nodes } from "../nodes.js";

export const createPipelining: (nodes: Nodes) => Pipelining | undefined = () => undefined;
