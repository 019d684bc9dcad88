// Tells a slow request from a silent node. HTTP/1.1 has no pings, so a request that takes long asks its node for its status.
import { Cluster, NodeState, type StatusResponse } from "../generated/application/cirrus/v1/cluster_pb.js";
import { Attempt } from "./attempt.js";
import type { Nodes } from "./nodes.js";
import { FailedAttempt } from "./policy.js";
import { sleep, startTimer, type Timer, untilAborted } from "./waiting.js";

/** How often a node is asked within the client's `attemptTimeoutMs`. */
const QUESTIONS_PER_TIMEOUT = 4;

/** The questions of one client. Requests share them, so that many slow ones add no load. */
export class Liveness {
  readonly #nodes: Nodes;
  readonly #intervalMs: number;
  readonly #latest = new Map<string, { isHealthy: Promise<boolean>; expiresAtMs: number }>();

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
    this.#intervalMs = nodes.attemptTimeoutMs / QUESTIONS_PER_TIMEOUT;
  }

  /**
   * Calls `onLost` once the node has been silent for `patienceMs`, or is not healthy after that time. Returns a function that ends the
   * watch. A request that is answered within half that time only pays for a timer.
   */
  watch(endpoint: string, patienceMs: number, onLost: (waitedMs: number) => void): () => void {
    const beganMs = performance.now();
    let asking: AbortController | undefined;
    const timer = startTimer(patienceMs / 2, () => {
      asking = new AbortController();
      const { signal } = asking;
      this.#untilLost(endpoint, beganMs, patienceMs, signal).then(
        () => {
          if (!signal.aborted) onLost(performance.now() - beganMs);
        },
        // The watch has ended first.
        () => {},
      );
    });
    return () => {
      clearTimeout(timer);
      asking?.abort();
    };
  }

  async #untilLost(endpoint: string, beganMs: number, patienceMs: number, signal: AbortSignal): Promise<void> {
    let heardAtMs = beganMs;
    for (;;) {
      const isHealthy = await within(heardAtMs + patienceMs - performance.now(), this.#isHealthy(endpoint), signal);
      if (isHealthy === undefined) return;
      heardAtMs = performance.now();
      if (!isHealthy && heardAtMs >= beganMs + patienceMs) return;
      await sleep(this.#intervalMs, signal);
    }
  }

  #isHealthy(endpoint: string): Promise<boolean> {
    const latest = this.#latest.get(endpoint);
    if (latest !== undefined && performance.now() < latest.expiresAtMs) return latest.isHealthy;

    // A question without an answer is shared for as long as it is open.
    const question = { isHealthy: this.#ask(endpoint), expiresAtMs: Infinity };
    void question.isHealthy.then(() => (question.expiresAtMs = performance.now() + this.#intervalMs / 2));
    this.#latest.set(endpoint, question);
    return question.isHealthy;
  }

  async #ask(endpoint: string): Promise<boolean> {
    const attempt = new Attempt(this.#nodes, Cluster.method.status, undefined, endpoint);
    try {
      const status = await attempt.exchange(new Uint8Array(), this.#nodes.attemptTimeoutMs);
      // The only endpoint may be a load balancer, which has passed the request to another node than the question.
      return status.notReady === "" && !(this.#nodes.hasOneEndpoint && missesNode(status));
    } catch (failed) {
      // A node that refuses the question, for example because it is overloaded, still works.
      return failed instanceof FailedAttempt && failed.error.reason !== undefined && !failed.needsAnotherNode;
    } finally {
      attempt.close();
    }
  }
}

function missesNode({ nodes }: StatusResponse): boolean {
  return nodes.some(({ reachable, state }) => !reachable && state === NodeState.ACTIVE);
}

/** Returns the answer, or nothing if it does not come within the limit. */
async function within<T>(limitMs: number, answer: Promise<T>, signal: AbortSignal): Promise<T | undefined> {
  let timer: Timer | undefined;
  const silence = new Promise<undefined>((resolve) => (timer = startTimer(limitMs, () => resolve(undefined))));
  try {
    return await untilAborted(Promise.race([answer, silence]), signal);
  } finally {
    clearTimeout(timer);
  }
}
