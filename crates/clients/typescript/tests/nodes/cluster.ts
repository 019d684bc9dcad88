// Starts real nodes: the binary in CIRRUS_BIN.
import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Cirrus, type CirrusOptions } from "cirrus-db";
import { Cluster, StatusScope } from "cirrus-db/v1/cluster";
import { Procedures } from "cirrus-db/v1/procedures";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { run } from "../run.js";

export const BINARY = process.env["CIRRUS_BIN"] ?? assert.fail("CIRRUS_BIN is not set: run scripts/ci/test-typescript");

interface TestNode {
  endpoint: string;
  grpcAddress: string;
  directory: string;
  process: ChildProcess;
  log: string;
}

export class TestCluster {
  readonly nodes: TestNode[] = [];
  readonly #directory = mkdtempSync(join(tmpdir(), "cirrus-typescript-"));

  /** By default with one data shard, so that there is one leader to kill. */
  static async start(size: number, settings: Record<string, string> = {}, ...moreFlags: string[]): Promise<TestCluster> {
    const cluster = new TestCluster();
    process.once("exit", () => cluster.#destroy());
    for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));
    const offsets = [...Array(2 * size).keys()];
    const basePort = await freeBasePort(offsets);
    const addresses = offsets.map((offset) => `127.0.0.1:${basePort + offset}`);
    const [grpc, http] = [addresses.slice(0, size), addresses.slice(size)];
    const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("CIRRUS_"));
    const env = { ...Object.fromEntries(inherited), CIRRUS_SHARDS: "1", CIRRUS_STOP_PAUSE_MS: "0", ...settings };
    for (let index = 0; index < size; index++) {
      const directory = join(cluster.#directory, `node-${index + 1}`);
      const flags = ["serve", `--data-dir=${directory}`, `--listen=${grpc[index]}`, `--http-listen=${http[index]}`];
      if (size > 1) flags.push(`--node-id=${index + 1}`, `--join=${grpc.join()}`, `--expect=${size}`);
      const log = `${directory}.log`;
      const output = openSync(log, "w");
      const child = spawn(BINARY, [...flags, ...moreFlags], { env, stdio: ["ignore", output, output] });
      // A test that fails before it has stopped the cluster must still end.
      child.unref();
      cluster.nodes.push({ endpoint: `http://${http[index]}`, grpcAddress: grpc[index]!, directory, process: child, log });
    }
    for (const node of cluster.nodes) await eventually(`${node.endpoint} is ready`, () => isReady(node));
    return cluster;
  }

  get endpoints(): string[] {
    return this.nodes.map(({ endpoint }) => endpoint);
  }

  client(options: Partial<CirrusOptions> = {}): Cirrus {
    return new Cirrus({ endpoints: this.endpoints, timeoutMs: PATIENCE_MS, ...options });
  }

  /** Runs `cirrus` for this cluster, and returns what it has printed. */
  command(...args: string[]): Promise<string> {
    const addresses = this.nodes.map(({ grpcAddress }) => grpcAddress);
    return run(this.#directory, BINARY, ...args, `--endpoints=${addresses.join()}`, `--timeout-ms=${PATIENCE_MS}`);
  }

  async upload(name: string, source: string): Promise<void> {
    await this.client().raw.send(Procedures.method.uploadLibrary, { name, source: new TextEncoder().encode(source) });
  }

  async leader(): Promise<TestNode> {
    let leader: TestNode | undefined;
    await eventually("the data shard has a leader", async () => {
      const { shards } = await this.client().raw.send(Cluster.method.status, { scope: StatusScope.CLUSTER });
      leader = this.nodes[Number(shards.find(({ slots }) => slots.length > 0)?.leaderNodeId) - 1];
      return leader !== undefined;
    });
    return leader!;
  }

  async stop(): Promise<void> {
    await Promise.all(this.nodes.map(kill));
  }

  #destroy(): void {
    for (const node of this.nodes) {
      node.process.kill("SIGKILL");
      if (process.exitCode) console.error(`The end of the log of ${node.endpoint}:\n${readFileSync(node.log, "utf8").slice(-3000)}`);
    }
    rmSync(this.#directory, { recursive: true, force: true, maxRetries: 5 });
  }
}

export async function kill({ process: child }: TestNode): Promise<void> {
  if (child.exitCode !== null || child.signalCode !== null) return;
  child.ref();
  child.kill("SIGKILL");
  await once(child, "exit");
}

async function isReady({ endpoint, process: child, log }: TestNode): Promise<boolean> {
  if (child.exitCode !== null) throw new Error(`a node has ended:\n${readFileSync(log, "utf8")}`);
  try {
    const response = await fetch(`${endpoint}/readyz`);
    await response.arrayBuffer();
    return response.ok;
  } catch (error) {
    if (error instanceof TypeError) return false;
    throw error;
  }
}

/** The ports are below those that the system gives to outgoing connections, which could take one before its node does. */
async function freeBasePort(offsets: number[]): Promise<number> {
  for (;;) {
    const basePort = 20_000 + Math.floor(Math.random() * 10_000);
    try {
      for (const offset of offsets) {
        const server = createServer().listen(basePort + offset, "127.0.0.1");
        await once(server, "listening");
        await once(server.close(), "close");
      }
      return basePort;
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EADDRINUSE") throw error;
    }
  }
}
