import {
  create,
  type DescMessage,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { uncertainKill, withOutcome } from "./error.js";
import type { RequestOptions } from "./options.js";
import { Attempt } from "./transport/attempt.js";
import type { Nodes } from "./transport/nodes.js";
import { FailedAttempt } from "./transport/policy.js";
import { RequestIds } from "./transport/request-ids.js";
import { Retry } from "./transport/retry.js";

/** The methods that change nothing. Of the others, those without a request id are safe to repeat, as in the Rust client. */
const READS = /^(Get|List|Query|Describe|Status|SchemaStatus|Test|Try|Lint|Scan|Watch|Follow|Subscribe|Export|Verify)/;
/** The methods whose attempts keep waiting for a node that is not ready. */
const SLOW =
  /^cirrus\.v1\.(Access\.|Backups\.|History\.|Projects\.|Security\.|Procedures\.TestLibrary$|Sql\.(Run|TrySchema)$|Cluster\.(InitCluster|Recover)$)/;

function mayChange(method: { name: string }, fields: object): boolean {
  return !READS.test(method.name) && !("dryRun" in fields && fields.dryRun === true);
}

function isMissedKill(answer: object): boolean {
  return "killed" in answer && answer.killed === false;
}

/** The level below the everyday API: sends the protocol's own messages, which are in the modules `cirrus-db/v1/…`. */
export class RawClient {
  readonly #nodes: Nodes;
  readonly #requestIds = new RequestIds();

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  /**
   * Sends a request until it is answered, cannot be retried, or runs out of time. A write gets a request id, unless it has one.
   *
   * @example
   * import { Cluster } from "cirrus-db/v1/cluster";
   * const { nodes } = await db.raw.send(Cluster.method.status, {});
   */
  async send<Input extends DescMessage, Output extends DescMessage>(
    method: DescMethodUnary<Input, Output>,
    fields: MessageInitShape<Input>,
    options: RequestOptions = {},
  ): Promise<MessageShape<Output>> {
    const request = create(method.input, fields);
    const needsId = "requestId" in method.input.field && !("requestId" in request && request.requestId !== undefined);
    const isSlow = SLOW.test(`${method.parent.typeName}.${method.name}`);
    const retry = new Retry(this.#nodes, options, mayChange(method, fields));
    let ticket = needsId ? this.#requestIds.begin() : undefined;
    let isIdRenewed = false;
    let pipelining = this.#nodes.pipelining;
    const encode = () => toBinary(method.input, ticket === undefined ? request : { ...request, requestId: ticket.id });
    try {
      for (let encoded = encode(); ; ) {
        const attempt = pipelining?.attempt(method, encoded, options.signal) ?? new Attempt(this.#nodes, method, options.signal);
        try {
          const answer = await attempt.exchange(encoded, retry.remainingMs, isSlow ? Infinity : retry.patienceMs);
          attempt.close();
          this.#nodes.retryBudget.noteSuccess();
          if (retry.outcomeUnknown && isMissedKill(answer)) throw uncertainKill();
          return answer;
        } catch (failed) {
          attempt.close();
          // A node drops a large response if too many others wait on its connection. That must not happen to the retry.
          if (failed instanceof FailedAttempt && failed.error.reason === "OUTCOME_UNKNOWN") pipelining = undefined;

          const clockMs = failed instanceof FailedAttempt ? failed.refusedByClockMs : undefined;
          if (clockMs !== undefined && ticket !== undefined) {
            this.#requestIds.setClock(clockMs);
            // Under a new id, a write that may have taken effect could do so again.
            if (!retry.outcomeUnknown && !isIdRenewed) {
              ticket.settle();
              ticket = this.#requestIds.begin(clockMs);
              encoded = encode();
              isIdRenewed = true;
              continue;
            }
          }
          await retry.recover(attempt.endpoint, failed);
        }
      }
    } finally {
      ticket?.settle();
    }
  }

  /**
   * Opens a stream on some node that works, and yields its messages. Once the stream is open, it has no timeout, and if its node fails,
   * it throws: only the caller knows how to go on.
   *
   * @example
   * import { Procedures } from "cirrus-db/v1/procedures";
   * for await (const { event } of db.raw.stream(Procedures.method.followLogs, { follow: true }, { signal })) console.log(event);
   */
  async *stream<Input extends DescMessage, Output extends DescMessage>(
    method: DescMethodServerStreaming<Input, Output>,
    fields: MessageInitShape<Input>,
    options: RequestOptions = {},
  ): AsyncGenerator<MessageShape<Output>, void> {
    const mutates = mayChange(method, fields);
    const attempt = await this.#open(method, toBinary(method.input, create(method.input, fields)), options, mutates);
    try {
      for (let message; (message = await attempt.next(Infinity)) !== undefined; ) yield message;
    } catch (failed) {
      if (!(failed instanceof FailedAttempt)) throw failed;
      if (failed.needsAnotherNode) this.#nodes.leave(attempt.endpoint);
      // A job that has begun may have done a part of its work, whatever has ended it.
      throw withOutcome(failed.error, mutates);
    } finally {
      attempt.close();
    }
  }

  async #open<Output extends DescMessage>(
    method: DescMethodServerStreaming<DescMessage, Output>,
    request: Uint8Array,
    options: RequestOptions,
    mutates: boolean,
  ): Promise<Attempt<Output>> {
    const retry = new Retry(this.#nodes, options, mutates);
    for (;;) {
      const attempt = new Attempt(this.#nodes, method, options.signal);
      try {
        // A job that is cut off would begin again on the next node.
        await attempt.open(request, retry.remainingMs, mutates ? Infinity : retry.patienceMs);
        return attempt;
      } catch (failed) {
        attempt.close();
        await retry.recover(attempt.endpoint, failed);
      }
    }
  }
}
