import { setTimeout as sleep } from "node:timers/promises";

/** So long that only a defect exceeds it, even on a busy machine. */
export const PATIENCE_MS = 120_000;

export async function eventually(what: string, holds: () => boolean | Promise<boolean>): Promise<void> {
  const deadlineMs = performance.now() + PATIENCE_MS;
  while (!(await holds())) {
    if (performance.now() > deadlineMs) throw new Error(`waited in vain until ${what}`);
    await sleep(10);
  }
}
