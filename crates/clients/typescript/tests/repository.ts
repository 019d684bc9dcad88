import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

/** The folder of the package. The tests run from `build` in it. */
export const PACKAGE = fileURLToPath(new URL("..", import.meta.url));

export function readFromRepository(path: string): string {
  return readFileSync(join(PACKAGE, "../../..", path), "utf8");
}
