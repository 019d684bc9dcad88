// Gathers the concurrent requests of a client on Node.js, and sends them in pipelines.
import { setImmediate, setTimeout } from "node:timers";
import type { DescMessage, DescMethodUnary } from "@bufbuild/protobuf";
import type { Pipelining, UnaryAttempt } from "../attempt.js";
import type { Nodes } from "../nodes.js";
import { ENVELOPE_BYTES_MAX, fieldFor } from "./envelope.js";
import { type Batch, Pipeline } from "./pipeline.js";
import { SharedAttempt } from "./shared-attempt.js";

/** A larger request gains little from company, and would delay the others. */
const REQUEST_BYTES_MAX = 32 * 1024;
/** The node's limit for the body of a pipeline. */
const BATCH_BYTES_MAX = 256 * 1024;
const BATCH_REQUESTS_MAX = 256;
/** A small part of what a node allows. Beyond it, requests travel alone, since a single slow request keeps a pipeline open. */
const PIPELINES_MAX = 32;
/** Each takes a connection, of which a node allows 1,024 by default. */
const PLAIN_CALLS_MAX = 512;
/** Once this many are under way, further requests wait in the queue, so that a burst does not need a place on the node for each. */
const REQUESTS_UNDER_WAY_TARGET = 2048;

/** How long a node gets no pipeline after it has refused one for lack of room, or for another cause, such as its version. */
const PAUSE_IF_BUSY_MS = 1000;
const PAUSE_IF_UNSUPPORTED_MS = 60_000;

export function createPipelining(nodes: Nodes): Pipelining | undefined {
  return new Dispatcher(nodes);
}

export class Dispatcher implements Pipelining {
  readonly #nodes: Nodes;
  /** In the order of arrival. */
  #queue = new Set<SharedAttempt>();
  readonly #underWay = new Set<SharedAttempt>();
  /** Those of them that travel alone. */
  readonly #plainCalls = new Set<SharedAttempt>();
  readonly #pausedUntilMs = new Map<string, number>();
  #openPipelines = 0;
  #isScheduled = false;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  attempt<Output extends DescMessage>(
    method: DescMethodUnary<DescMessage, Output>,
    request: Uint8Array,
    signal: AbortSignal | undefined,
  ): UnaryAttempt<Output> | undefined {
    const field = fieldFor(method.input);
    if (field === undefined || request.length > REQUEST_BYTES_MAX) return undefined;
    return new SharedAttempt(this.#nodes, this, method, field, request, signal);
  }

  enqueue(request: SharedAttempt): void {
    this.#queue.add(request);
    this.#schedule();
  }

  /** Takes a request that has ended, in whichever stage. */
  forget(request: SharedAttempt): void {
    if (!this.#underWay.delete(request)) this.#queue.delete(request);
    this.#plainCalls.delete(request);
    if (this.#queue.size > 0) this.#schedule();
  }

  /** An idle client sends at once. A busy one lets the event loop finish its turn, whose other callbacks may bring more requests. */
  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    if (this.#underWay.size === 0) process.nextTick(() => this.#dispatch());
    else setImmediate(() => this.#dispatch());
  }

  #dispatch(): void {
    this.#isScheduled = false;
    const endpoint = this.#nodes.current;
    for (const batch of inBatches(this.#nextInQueue(endpoint))) {
      const needsPipeline = batch.length > 1 || this.#roomForPlainCalls === 0;
      if (needsPipeline && this.#mayOpenPipeline(endpoint)) void this.#run(batch);
      else this.#sendAlone(batch.slice(0, this.#roomForPlainCalls));
    }
  }

  get #roomForPlainCalls(): number {
    return PLAIN_CALLS_MAX - this.#plainCalls.size;
  }

  /** Returns the oldest requests that may leave now, and directs them to a node. They stay in the queue. */
  #nextInQueue(endpoint: string): SharedAttempt[] {
    // A backlog leaves in full batches, since many small ones would use up the pipelines.
    const batchCount = Math.ceil((REQUESTS_UNDER_WAY_TARGET - this.#underWay.size) / BATCH_REQUESTS_MAX);
    let room = batchCount * BATCH_REQUESTS_MAX;
    if (!this.#mayOpenPipeline(endpoint)) room = Math.min(room, this.#roomForPlainCalls);

    const next: SharedAttempt[] = [];
    for (const request of this.#queue) {
      if (next.length >= room) break;
      if (request.isSettled) continue;
      request.endpoint = endpoint;
      next.push(request);
    }
    return next;
  }

  #takeFromQueue(requests: SharedAttempt[]): void {
    for (const request of requests) {
      this.#queue.delete(request);
      this.#underWay.add(request);
    }
  }

  #sendAlone(requests: SharedAttempt[]): void {
    this.#takeFromQueue(requests);
    for (const request of requests) {
      this.#plainCalls.add(request);
      request.sendAlone();
    }
  }

  #mayOpenPipeline(endpoint: string): boolean {
    return this.#openPipelines < PIPELINES_MAX && (this.#pausedUntilMs.get(endpoint) ?? 0) <= performance.now();
  }

  async #run(batch: Batch): Promise<void> {
    this.#takeFromQueue(batch);
    const pipeline = new Pipeline(this.#nodes, batch);
    this.#openPipelines += 1;
    const refusal = await pipeline.run();
    this.#openPipelines -= 1;

    if (refusal !== undefined) {
      const pauseMs = refusal.code === "RESOURCE_EXHAUSTED" ? PAUSE_IF_BUSY_MS : PAUSE_IF_UNSUPPORTED_MS;
      this.#pausedUntilMs.set(pipeline.endpoint, performance.now() + pauseMs);
      // A backlog may be waiting for this. The extra millisecond covers a timer's rounding.
      setTimeout(() => this.#schedule(), pauseMs + 1).unref();
      this.#putBack(batch.filter((request) => !request.isSettled));
    }
    if (this.#queue.size > 0) this.#schedule();
  }

  /** Returns requests that no node has run to the front of the queue. */
  #putBack(requests: SharedAttempt[]): void {
    for (const request of requests) {
      request.pipeline = undefined;
      this.#underWay.delete(request);
    }
    this.#queue = new Set([...requests, ...this.#queue]);
  }
}

/** Cuts the list into runs of requests that can share a pipeline. */
function inBatches(requests: SharedAttempt[]): Batch[] {
  const batches: Batch[] = [];
  let batchBytes = 0;
  for (const request of requests) {
    const batch = batches.at(-1);
    const frameBytes = request.request.length + ENVELOPE_BYTES_MAX;
    if (batch !== undefined && mayJoin(batch, request) && batchBytes + frameBytes <= BATCH_BYTES_MAX) {
      batch.push(request);
      batchBytes += frameBytes;
    } else {
      batches.push([request]);
      batchBytes = frameBytes;
    }
  }
  return batches;
}

function mayJoin(batch: Batch, { authorization, patienceMs }: SharedAttempt): boolean {
  return batch.length < BATCH_REQUESTS_MAX && batch[0].authorization === authorization && batch[0].patienceMs === patienceMs;
}
