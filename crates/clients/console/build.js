// Bundles the console into dist/, which crates/cirrus/build.rs includes in the binary. Run it with scripts/setup/build-console.
import { existsSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, extname } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.tsx", "src/styles/main.css", "src/logo.svg"],
  entryNames: "[name]-[hash]",
  loader: { ".lua": "text", ".luau": "text", ".svg": "copy" },
  outdir: "dist",
  format: "esm",
  bundle: true,
  minify: true,
  metafile: true,
  write: false,
});

const files = new Map();
let page = readFileSync("src/index.html", "utf8");
for (const { path, contents } of outputFiles) {
  files.set(basename(path), Buffer.from(contents)).set(`${basename(path)}.gz`, gzipSync(contents, { level: 9 }));
  page = page.replace(`{${extname(path)}}`, `console/${basename(path)}`);
}
files.set("index.html", Buffer.from(page));

// scripts/release/package adds these to the licences of the crates. Hidden files stay out of the binary.
const packages = new Set(Object.keys(metafile.inputs).flatMap((path) => path.match(/.*node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []));
const licences = [...packages].sort().map((folder) => {
  const { name, version, license } = JSON.parse(readFileSync(`${folder}/package.json`, "utf8"));
  const text = existsSync(`${folder}/LICENSE`) ? readFileSync(`${folder}/LICENSE`, "utf8").trim() : "";
  return [`${name} ${version} (${license})`, text];
});
files.set(".licences.json", Buffer.from(JSON.stringify(licences)));

// Cargo compiles the binary again if a file is touched, so equal ones stay.
for (const name of readdirSync("dist")) if (name !== ".gitignore" && !files.has(name)) rmSync(`dist/${name}`);
for (const [name, contents] of files) {
  if (!existsSync(`dist/${name}`) || !readFileSync(`dist/${name}`).equals(contents)) writeFileSync(`dist/${name}`, contents);
}
