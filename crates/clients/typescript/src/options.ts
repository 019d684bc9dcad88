import { ReadConsistency } from "./generated/application/cirrus/v1/common_pb.js";

export interface CirrusOptions {
  /** The HTTP addresses of one or more nodes, such as "https://db1.example:7180". The client uses one until it fails. */
  endpoints: readonly string[];
  /** A token or a JWT. A function is called before every attempt, so it should keep its token until that is about to expire. */
  token?: string | (() => string | Promise<string>) | undefined;
  /** An account and its password, instead of a token. */
  login?: { account: string; password: string } | undefined;
  /** Limits a request with all its attempts. Default: 10,000. */
  timeoutMs?: number | undefined;
  /** How long a node may be silent before the client tries another one. A slow request on a healthy node is not cut off. Default: 2,000. */
  attemptTimeoutMs?: number | undefined;
  /**
   * Sends the requests, for example through a proxy, or with another certificate authority or a client certificate.
   * Default: `node:http` on Node.js, which is much cheaper, and the global `fetch` elsewhere.
   */
  fetch?: ((url: string, init: RequestInit) => Promise<Response>) | undefined;
}

export interface RequestOptions {
  /** Ends the request, which then throws the signal's reason. An aborted write may still take effect. */
  signal?: AbortSignal | undefined;
  /** Replaces the client's timeout. In a stream, it limits each wait for a node that works. */
  timeoutMs?: number | undefined;
}

/** How recent the data of a read must be. Any replica answers a "stale" read, and may lack the latest writes. */
export type Consistency = "linearizable" | "lease" | "stale";

export interface ReadOptions extends RequestOptions {
  /** Default: "linearizable". */
  consistency?: Consistency | undefined;
}

const CONSISTENCIES = { linearizable: ReadConsistency.LINEARIZABLE, lease: ReadConsistency.LEASE, stale: ReadConsistency.STALE };

export function encodeConsistency({ consistency }: ReadOptions): ReadConsistency {
  return consistency === undefined ? ReadConsistency.UNSPECIFIED : CONSISTENCIES[consistency];
}
