import { CirrusError, malformedAnswer } from "../../error.js";
import { KeyValue, type PipelineResponse, type PipelineResponseSchema } from "../../generated/application/cirrus/v1/key_value_pb.js";
import { Attempt, nodeTimeoutMs } from "../attempt.js";
import type { Nodes } from "../nodes.js";
import { FailedAttempt } from "../policy.js";
import { BodyWriter, ENVELOPE_BYTES_MAX, unwrap } from "./envelope.js";
import type { SharedAttempt } from "./shared-attempt.js";

/** Requests for one node, with the same token and the same patience. */
export type Batch = [SharedAttempt, ...SharedAttempt[]];

/** One POST to `KeyValue.Pipeline`, which carries a batch. Each request gets its outcome as soon as the node has sent it. */
export class Pipeline {
  readonly endpoint: string;
  readonly #attempt: Attempt<typeof PipelineResponseSchema>;
  readonly #patienceMs: number;
  /** By id. A request leaves its place once it has an outcome, so that a slow one does not keep the others' responses in memory. */
  readonly #requests: (SharedAttempt | undefined)[];
  #awaitedCount: number;
  #hasAbandonedRequests = false;

  constructor(nodes: Nodes, batch: Batch) {
    const [{ endpoint, authorization, patienceMs }] = batch;
    this.endpoint = endpoint;
    this.#attempt = new Attempt(nodes, KeyValue.method.pipeline, undefined, endpoint, Promise.resolve(authorization));
    this.#patienceMs = patienceMs;
    this.#requests = [...batch];
    this.#awaitedCount = batch.length;
    for (const request of batch) request.pipeline = this;
  }

  /**
   * Sends the batch, and returns when the response has ended. If the node refuses the pipeline as such, the requests get no outcome, and
   * this returns the refusal. Never throws, since each error goes to the requests.
   */
  async run(): Promise<CirrusError | undefined> {
    try {
      await this.#exchange();
      if (this.#awaitedCount > 0) this.#failAwaited(this.#lost("ended"));
    } catch (failed) {
      if (failed instanceof FailedAttempt && this.#isRefusal(failed)) return failed.error;
      this.#failAwaited(this.#failureOfUnanswered(failed));
    } finally {
      this.#attempt.close();
    }
    return undefined;
  }

  /** Stops waiting for a request, which the node may still run. */
  abandon(request: SharedAttempt): void {
    this.#remove(this.#requests.indexOf(request));
    this.#hasAbandonedRequests = true;
    this.#closeIfUnwanted();
  }

  /** Returns the failure of a request that has waited for this long. */
  timedOut(waitedMs: number): FailedAttempt {
    return this.#attempt.timedOut(waitedMs);
  }

  #exchange(): Promise<void> {
    const batch = this.#awaited();
    const nowMs = performance.now();
    const writer = new BodyWriter(batch.reduce((bytes, { request }) => bytes + request.length + ENVELOPE_BYTES_MAX, 0));
    batch.forEach(({ field, request, endsAtMs }, id) => writer.append(id, field, request, nodeTimeoutMs(endsAtMs - nowMs)));

    const limitMs = Math.max(...batch.map(({ endsAtMs }) => endsAtMs - nowMs));
    return this.#attempt.exchangeMany(writer.body, limitMs, this.#patienceMs, (response) => this.#deliver(response));
  }

  #deliver(response: PipelineResponse): void {
    const id = Number(response.id);
    if (id >= this.#requests.length) throw malformedAnswer(`has the unknown id ${id}`);
    const request = this.#remove(id);
    if (request === undefined) return;

    const outcome = unwrap(response, request.field);
    if (outcome instanceof FailedAttempt) request.fail(outcome);
    else request.answer(outcome);
    this.#closeIfUnwanted();
  }

  /** Closing the connection tells the node that nobody waits for the remaining responses. */
  #closeIfUnwanted(): void {
    if (this.#awaitedCount === 0 && this.#hasAbandonedRequests) this.#attempt.close();
  }

  #remove(id: number): SharedAttempt | undefined {
    const request = this.#requests[id];
    if (request === undefined) return undefined;
    this.#requests[id] = undefined;
    this.#awaitedCount -= 1;
    return request;
  }

  #awaited(): SharedAttempt[] {
    return this.#requests.filter((request) => request !== undefined);
  }

  #failAwaited(failed: unknown): void {
    for (const request of this.#awaited()) request.fail(failed);
  }

  /** Whether nothing has run, and plain calls to the same node may succeed. A wrong password must not be tried for each request. */
  #isRefusal({ advice, error }: FailedAttempt): boolean {
    if (this.#attempt.isAccepted || error.code === "UNAUTHENTICATED") return false;
    return advice === "fix the request" || advice === "retry";
  }

  /** An error at the end of the response says nothing about what the unanswered requests have done. */
  #failureOfUnanswered(failed: unknown): unknown {
    if (!(failed instanceof FailedAttempt) || !this.#attempt.isAccepted || failed.mayHaveTakenEffect) return failed;
    // A node that stops answers every request that it has read.
    if (failed.error.reason === "SHUTTING_DOWN") return failed;
    return this.#lost(`failed (${failed.error.message})`, failed.error);
  }

  #lost(event: string, cause?: CirrusError): FailedAttempt {
    const message = `the pipeline to ${this.endpoint} ${event} before the response to this request`;
    return new FailedAttempt(new CirrusError("UNAVAILABLE", message, { cause }), "outcome unknown");
  }
}
