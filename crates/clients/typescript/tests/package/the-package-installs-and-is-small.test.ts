import assert from "node:assert/strict";
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { BINARY } from "../nodes/cluster.js";
import { PACKAGE, readFromRepository } from "../repository.js";
import { compile, run } from "../run.js";

const BUNDLE_BYTES_MAX = 50_000;

const version = /^version = "(.*)"$/m.exec(readFromRepository("Cargo.toml"))?.[1];

test("the package has the version of Cirrus, and its lock file names no registry", () => {
  assert.equal(JSON.parse(readFileSync(join(PACKAGE, "package.json"), "utf8")).version, version);
  assert.doesNotMatch(readFileSync(join(PACKAGE, "package-lock.json"), "utf8"), /"resolved"/);
});

test("installed from its file into an empty folder", async (context) => {
  const directory = mkdtempSync(join(tmpdir(), "cirrus-consumer-"));
  context.after(() => rmSync(directory, { recursive: true }));
  writeFileSync(join(directory, "package.json"), '{ "type": "module" }');
  await run(directory, "npm", "install", "--prefer-offline", "--no-audit", "--no-fund", join(PACKAGE, `cirrus-db-${version}.tgz`));

  await context.test("the package loads without React", async () => {
    const program = 'import { Cirrus } from "cirrus-db"; import "cirrus-db/v1/cluster"; console.log(Cirrus.name)';
    assert.equal(await run(directory, process.execPath, "--input-type=module", "--eval", program), "Cirrus\n");
  });

  await context.test("its types accept right calls under tsc --strict, and reject wrong ones", async () => {
    cpSync(join(PACKAGE, "tests/package/consumer"), directory, { recursive: true });
    writeFileSync(join(directory, "shop.ts"), await run(directory, BINARY, "proc", "types", "--typescript", "shop.lua"));
    await compile(directory, "--strict", "--noEmit", "--target", "es2022", "--module", "nodenext", "calls.ts", "generated-calls.ts");
  });

  await context.test("only Node.js gets node:http and pipelines, and not the runtimes that imitate it", async () => {
    const stdin = { contents: 'export * from "cirrus-db";', resolveDir: directory };
    for (const runtime of ["node", "bun", "deno", "workerd", "edge-light"]) {
      const bundle = await build({ stdin, bundle: true, platform: "node", conditions: [runtime], format: "esm", write: false });
      assert.equal(bundle.outputFiles[0]!.text.includes('from "node:http"'), runtime === "node", runtime);
      assert.equal(bundle.outputFiles[0]!.text.includes("new Dispatcher"), runtime === "node", runtime);
    }
  });

  await context.test("all of it takes less than 50 KB in a browser", async (inner) => {
    const stdin = { contents: 'export * from "cirrus-db"; export * from "cirrus-db/react";', resolveDir: directory };
    const bundle = await build({ stdin, bundle: true, minify: true, format: "esm", external: ["react"], write: false });
    const bytes = gzipSync(bundle.outputFiles[0]!.contents).length;
    inner.diagnostic(`${bytes} bytes, minified and compressed`);
    assert.ok(bytes < BUNDLE_BYTES_MAX, `${bytes} bytes`);
  });
});
