import { execFile } from "node:child_process";
import { join } from "node:path";
import { PACKAGE } from "./repository.js";

/** Returns what the program has printed. The error of one that fails has that, too, since tsc reports on standard output. */
export function run(directory: string, program: string, ...args: string[]): Promise<string> {
  return new Promise((resolve, reject) => {
    execFile(program, args, { cwd: directory }, (error, stdout) => {
      if (error) reject(new Error(`${error.message}\n${stdout}`));
      else resolve(stdout);
    });
  });
}

export async function compile(directory: string, ...flags: string[]): Promise<void> {
  await run(directory, join(PACKAGE, "node_modules/.bin/tsc"), ...flags);
}
