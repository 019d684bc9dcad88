import type { Failure } from "./generated/application/cirrus/v1/common_pb.js";

const CODES = [
  "OK",
  "CANCELLED",
  "UNKNOWN",
  "INVALID_ARGUMENT",
  "DEADLINE_EXCEEDED",
  "NOT_FOUND",
  "ALREADY_EXISTS",
  "PERMISSION_DENIED",
  "RESOURCE_EXHAUSTED",
  "FAILED_PRECONDITION",
  "ABORTED",
  "OUT_OF_RANGE",
  "UNIMPLEMENTED",
  "INTERNAL",
  "UNAVAILABLE",
  "DATA_LOSS",
  "UNAUTHENTICATED",
] as const;

/** The name of a gRPC status code. */
export type Code = (typeof CODES)[number];

export interface ErrorDetails {
  reason?: string | undefined;
  metadata?: Readonly<Record<string, string>> | undefined;
  retryAfterMs?: number | undefined;
  outcomeUnknown?: boolean | undefined;
  cause?: unknown;
}

/**
 * The failure of a request. The client has already retried what can be retried.
 *
 * @example
 * try {
 *   await db.put("lock", "mine", { condition: "absent" });
 * } catch (error) {
 *   if (!(error instanceof CirrusError && error.reason === "CONDITION_FAILED")) throw error;
 * }
 */
export class CirrusError extends Error {
  override readonly name = "CirrusError";
  readonly code: Code;
  /** One of the reasons in docs/reference/errors.md, such as "SQL_CONSTRAINT". Missing if the error does not come from a node. */
  readonly reason: string | undefined;
  /** Details for programs, such as `field`, `line` or `procedure_reason`. */
  readonly metadata: Readonly<Record<string, string>>;
  /** The pause that the node asks for before a retry, or 0. */
  readonly retryAfterMs: number;
  /** Whether the request is a write that may have taken effect, or may still do so. Only the same request id repeats it safely. */
  readonly outcomeUnknown: boolean;

  constructor(code: Code, message: string, details: ErrorDetails = {}) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.code = code;
    this.reason = details.reason;
    this.metadata = details.metadata ?? {};
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.outcomeUnknown = details.outcomeUnknown ?? false;
  }
}

export function codeOf(number: number): Code {
  return CODES[number] ?? "UNKNOWN";
}

export function errorOfFailure({ code, message, reason, metadata, retryAfterMs }: Failure): CirrusError {
  return new CirrusError(codeOf(code), message, { reason: reason || undefined, metadata, retryAfterMs: Number(retryAfterMs) });
}

/** Returns a copy of an attempt's error, with what is known about the request as a whole. */
export function withOutcome(error: CirrusError, outcomeUnknown: boolean): CirrusError {
  return new CirrusError(error.code, error.message, { ...error, cause: error.cause, outcomeUnknown });
}

export function conditionFailed(foundVersion: bigint): CirrusError {
  const found = foundVersion === 0n ? "the key has no value" : `the key has a value of version ${foundVersion}`;
  const message = `the write's condition failed, because ${found}; nothing was written`;
  const details = { reason: "CONDITION_FAILED", metadata: { version: `${foundVersion}` } };
  return new CirrusError("FAILED_PRECONDITION", message, details);
}

export function uncertainKill(): CirrusError {
  const details = { reason: "KILL_UNCERTAIN", outcomeUnknown: true };
  return new CirrusError("ABORTED", "an earlier attempt of this kill request got no response, and may have succeeded", details);
}

export function malformedAnswer(problem: string): CirrusError {
  return new CirrusError("INTERNAL", `the node's response ${problem}`, { outcomeUnknown: true });
}
