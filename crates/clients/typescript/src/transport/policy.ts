// Decides whether a failed attempt is repeated, and where. The rules are those of docs/clients/retries.md.
import type { CirrusError } from "../error.js";

/** A longer pause would leave little time for the next attempt. The caller then gets the error, and can decide whether to wait. */
const REQUESTED_PAUSE_MAX_MS = 1000;

export type Advice = "fix the request" | "retry" | "retry elsewhere" | "outcome unknown" | "report";

/** The reasons whose advice does not follow from their code. */
const ADVICE = new Map<string | undefined, Advice>([
  ["SHARE_EXCEEDED", "retry"],
  ["QUOTA_EXCEEDED", "retry"],
  ["PROCEDURE_SUSPENDED", "retry"],
  ["LIBRARY_BUSY", "retry"],
  ["LIBRARY_BUDGET_EXCEEDED", "retry"],
  ["DATABASE_BUSY", "retry"],
  ["CLOCKS_APART", "retry"],
  ["DISK_FULL", "retry"],
  ["MAILBOX_FULL", "retry"],
  ["TOO_MANY_REQUESTS", "retry"],
  ["ARCHIVE_UNAVAILABLE", "retry"],
  // This client does not know the leaders. If a node cannot reach one, another node is the best guess.
  ["NO_LEADER", "retry elsewhere"],
  ["NOT_READY", "retry elsewhere"],
  ["DEADLINE_EXCEEDED", "retry elsewhere"],
  ["NOT_LEADER", "retry elsewhere"],
  ["SHUTTING_DOWN", "retry elsewhere"],
  ["WRONG_CLUSTER", "retry elsewhere"],
  ["WRONG_NODE", "retry elsewhere"],
  // A procedure chooses its own code, which may look like that of a broken connection.
  ["PROCEDURE_FAILED", "fix the request"],
]);

const OVERLOAD = new Set<string | undefined>(["MAILBOX_FULL", "TOO_MANY_REQUESTS", "DEADLINE_EXCEEDED"]);

function adviceFor({ reason, code }: CirrusError): Advice {
  const advice = ADVICE.get(reason);
  if (advice !== undefined) return advice;
  if (code === "UNAVAILABLE" || code === "DEADLINE_EXCEEDED" || code === "CANCELLED") return "outcome unknown";
  return code === "INTERNAL" || code === "DATA_LOSS" || code === "UNKNOWN" ? "report" : "fix the request";
}

/** The end of one attempt. Callers of the client only ever see its `error`. */
export class FailedAttempt {
  constructor(
    readonly error: CirrusError,
    readonly advice = adviceFor(error),
  ) {}

  get mayHaveTakenEffect(): boolean {
    return this.advice === "outcome unknown" || this.advice === "report";
  }

  get isFinal(): boolean {
    return this.advice === "fix the request" || this.advice === "report";
  }

  get isRetried(): boolean {
    return !this.isFinal && this.error.retryAfterMs <= REQUESTED_PAUSE_MAX_MS;
  }

  get needsAnotherNode(): boolean {
    return this.advice === "retry elsewhere" || this.advice === "outcome unknown";
  }

  /** Whether a node or a shard has more work than it can do, so that each retry makes it worse. */
  get isOverload(): boolean {
    return OVERLOAD.has(this.error.reason);
  }

  /** The pause that the node asks for. It is randomly lengthened by up to half, since all whom the node has refused got the same. */
  requestedPauseMs(): number {
    return this.error.retryAfterMs * (1 + Math.random() / 2);
  }

  get isTimeout(): boolean {
    return this.error.code === "DEADLINE_EXCEEDED";
  }

  /** If a shard refused the time in the request's id, the shard's clock. */
  get refusedByClockMs(): number | undefined {
    const clockMs = Number(this.error.metadata["clock_ms"]);
    return this.error.reason === "REQUEST_ID_EXPIRED" && Number.isSafeInteger(clockMs) ? clockMs : undefined;
  }
}

/** Pauses that double. Each is randomly shortened by up to half, so that clients that failed together do not return together. */
export class Backoff {
  #nextMs: number;

  constructor(
    readonly minMs: number,
    readonly maxMs: number,
  ) {
    this.#nextMs = minMs;
  }

  pauseMs(): number {
    const fullMs = this.#nextMs;
    this.#nextMs = Math.min(fullMs * 2, this.maxMs);
    return fullMs * (1 - Math.random() / 2);
  }

  reset(): void {
    this.#nextMs = this.minMs;
  }
}
