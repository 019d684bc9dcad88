// Node.js 18 has no global `crypto`. The entry `imports` in package.json chooses between this file and random.ts.
import { webcrypto } from "node:crypto";

export function randomBytes(length: number): Uint8Array {
  return webcrypto.getRandomValues(new Uint8Array(length));
}
