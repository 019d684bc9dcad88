import { type DescMessage, type DescMethodServerStreaming, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { CirrusError } from "../error.js";
import type { RequestOptions } from "../options.js";
import { Attempt } from "./attempt.js";
import type { Nodes } from "./nodes.js";
import { FailedAttempt } from "./policy.js";
import { Retry } from "./retry.js";

/** A stream that another node can continue. */
export interface Resumable<Input extends DescMessage, Output extends DescMessage> {
  method: DescMethodServerStreaming<Input, Output>;
  /** Returns the request for what has not been received yet. */
  rest(): MessageShape<Input>;
  /** For a stream that never ends: how long it may be silent once it is established. */
  silenceMaxMs?: number;
}

/** Yields the messages of a stream through failovers. Fails if no node serves it for as long as the timeout. */
export async function* resume<Input extends DescMessage, Output extends DescMessage>(
  nodes: Nodes,
  { method, rest, silenceMaxMs }: Resumable<Input, Output>,
  options: RequestOptions,
): AsyncGenerator<MessageShape<Output>, void> {
  // A stream without a promise about its silence may be slow, like any request.
  const next = (attempt: Attempt<Output>) =>
    silenceMaxMs === undefined ? attempt.next(options.timeoutMs ?? nodes.timeoutMs, nodes.attemptTimeoutMs) : attempt.next(silenceMaxMs);
  let retry = new Retry(nodes, options, false);
  for (;;) {
    const request = toBinary(method.input, rest());
    const attempt = new Attempt(nodes, method, options.signal);
    let isEstablished = false;
    try {
      await attempt.open(request, retry.remainingMs, retry.patienceMs);
      let message = await attempt.next(retry.remainingMs, retry.patienceMs);
      for (; message !== undefined; message = await next(attempt)) {
        isEstablished = true;
        yield message;
      }
      if (silenceMaxMs === undefined) return;
      throw endedEarly(attempt.endpoint);
    } catch (failed) {
      attempt.close();
      if (isEstablished) retry = new Retry(nodes, options, false);
      await retry.recover(attempt.endpoint, isEstablished ? withRenewal(failed) : failed);
    } finally {
      attempt.close();
    }
  }
}

export function endedEarly(endpoint: string): FailedAttempt {
  return new FailedAttempt(new CirrusError("UNAVAILABLE", `${endpoint} has ended the stream`));
}

/** A stream may outlive its token. It is then opened again, which asks for a new token, and fails for good if that is refused. */
export function withRenewal<Failed>(failed: Failed): Failed | FailedAttempt {
  return failed instanceof FailedAttempt && failed.error.reason === "UNAUTHENTICATED" ? new FailedAttempt(failed.error, "retry") : failed;
}
