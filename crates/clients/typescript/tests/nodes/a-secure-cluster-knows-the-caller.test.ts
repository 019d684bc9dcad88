import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { Cirrus, type CirrusError } from "cirrus-db";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { run } from "../run.js";
import { BINARY, TestCluster } from "./cluster.js";

test("over TLS, a token reaches only its user, and streams outlive it only if there is a new one", async () => {
  const { endpoint, grpcAddress, directory } = (await TestCluster.start(1, {}, "--auto-tls")).nodes[0]!;
  const admin = join(directory, "admin");
  const flags = [`--endpoints=${grpcAddress}`, `--credentials=${admin}`, `--timeout-ms=${PATIENCE_MS}`];
  const token = await run(directory, BINARY, "token", "create", ...flags);

  const distrustful = new Cirrus({ endpoints: [endpoint.replace("http:", "https:")], token, timeoutMs: 500 });
  await eventually("a client without the authority refuses the certificate", async () => {
    const error: CirrusError = await distrustful.put("key", "value").catch((error) => error);
    assert.equal(error.outcomeUnknown, false);
    return error.message.includes("certificate");
  });

  // Node.js reads this variable only when it starts, so the client runs in a process of its own.
  process.env["NODE_EXTRA_CA_CERTS"] = join(admin, "ca.crt");
  const program = fileURLToPath(new URL("token-holder.js", import.meta.url));
  await run(directory, process.execPath, program, endpoint.replace("http:", "https:"), token);
});
