// Checks the types of the examples in docs/clients/typescript.md, and runs them. A line `expression; // → value` becomes an assertion.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { PATIENCE_MS } from "../eventually.js";
import { PACKAGE, readFromRepository } from "../repository.js";
import { compile } from "../run.js";
import { TestCluster } from "./cluster.js";

const PAGE = readFromRepository("docs/clients/typescript.md");

function blocks(language: string): string {
  const found = [...PAGE.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\`$`, "gms"))].map(([, code]) => code);
  assert.ok(found.length > 0, `the page has no ${language}`);
  return found.join("\n");
}

test("the examples of docs/clients/typescript.md compile, and have the results that it shows", async () => {
  const cluster = await TestCluster.start(1);
  await cluster.upload("bank", blocks("lua"));
  const program = blocks("tsx?")
    .replace(/http:\/\/127\.0\.0\.1:718\d/g, cluster.endpoints[0]!)
    .replace("timeoutMs: 30_000", `timeoutMs: ${PATIENCE_MS}`)
    .replace(/^( *)(.*); +\/\/ → (.*)$/gm, "$1assert.deepEqual<unknown>($2, $3);");
  assert.ok(!program.includes("→"));
  const directory = join(PACKAGE, "build/page");
  mkdirSync(directory, { recursive: true });
  writeFileSync(join(directory, "page.tsx"), `import assert from "node:assert/strict";\n${program}`);
  const compilerOptions = { strict: true, target: "es2022", module: "nodenext", jsx: "react-jsx", types: ["node"], skipLibCheck: true };
  writeFileSync(join(directory, "tsconfig.json"), JSON.stringify({ compilerOptions: { ...compilerOptions, rootDir: "." } }));
  await compile(directory);
  await import(pathToFileURL(join(directory, "page.js")).href);
});
