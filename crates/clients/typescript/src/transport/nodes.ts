import { base64Encode } from "@bufbuild/protobuf/wire";
import { createTransport } from "#http";
import { createPipelining } from "#pipelining";
import { toBytes } from "../bytes.js";
import type { CirrusOptions } from "../options.js";
import type { Pipelining } from "./attempt.js";
import { RetryBudget } from "./budget.js";
import type { Transport } from "./http.js";
import { Liveness } from "./liveness.js";

/** How a client reaches the cluster, and which node it uses. Any node serves any request, so the client stays with one until it fails. */
export class Nodes {
  readonly timeoutMs: number;
  readonly attemptTimeoutMs: number;
  readonly retryBudget = new RetryBudget();
  readonly liveness: Liveness;
  readonly post: Transport;
  /** Missing if each request travels by itself. */
  readonly pipelining: Pipelining | undefined;
  readonly #options: CirrusOptions;
  readonly #endpoints: string[];
  #index: number;
  #fixedAuthorization: Promise<string | undefined> | undefined;

  constructor(options: CirrusOptions) {
    if (options.endpoints.length === 0) throw new TypeError("endpoints must not be empty");
    if (options.token !== undefined && options.login !== undefined) throw new TypeError("pass a token or a login, not both");
    this.timeoutMs = options.timeoutMs ?? 10_000;
    this.attemptTimeoutMs = options.attemptTimeoutMs ?? 2000;
    if (!(this.timeoutMs > 0 && this.attemptTimeoutMs > 0)) throw new RangeError("a timeout must be above 0");
    this.liveness = new Liveness(this);
    this.post = createTransport(options.fetch);
    // The caller's own `fetch` may be a mock that expects one request for each method.
    this.pipelining = options.fetch === undefined ? createPipelining(this) : undefined;
    this.#options = { ...options };
    this.#endpoints = [...new Set(options.endpoints.map(normalize))];
    // Otherwise all clients with the same list would use its first node.
    this.#index = Math.floor(Math.random() * this.#endpoints.length);
  }

  get current(): string {
    return this.#endpoints[this.#index]!;
  }

  get hasOneEndpoint(): boolean {
    return this.#endpoints.length === 1;
  }

  /** Moves on to the next node, unless another request that failed there has already done so. */
  leave(endpoint: string): void {
    if (endpoint === this.current) this.#index = (this.#index + 1) % this.#endpoints.length;
  }

  /** Returns the header for the next attempt. */
  authorization(): Promise<string | undefined> {
    if (typeof this.#options.token === "function") return this.#makeAuthorization();
    return (this.#fixedAuthorization ??= this.#makeAuthorization());
  }

  async #makeAuthorization(): Promise<string | undefined> {
    const { token, login } = this.#options;
    if (login !== undefined) return `Basic ${base64Encode(toBytes(`${login.account}:${login.password}`))}`;
    if (token === undefined) return undefined;
    const text = (typeof token === "string" ? token : await token()).trim();
    // The error of `fetch` for such a header would quote the token.
    if (!/^[!-~]+$/.test(text)) throw new TypeError("the token is empty, or contains spaces or other invalid characters");
    return `Bearer ${text}`;
  }
}

function normalize(endpoint: string): string {
  if (!/^https?:\/\//i.test(endpoint)) throw new TypeError(`the endpoint ${endpoint} does not begin with http:// or https://`);
  return new URL(endpoint).href.replace(/\/+$/, "");
}
