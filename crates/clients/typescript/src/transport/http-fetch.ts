import type { CirrusOptions } from "../options.js";
import { type HttpCall, type HttpRequest, type HttpResponse, sourceOf, type Transport } from "./http.js";

/** Node.js says with these codes that there never was a connection. Browsers do not tell. */
const NEVER_SENT = new Set<unknown>(["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"]);

type Fetch = NonNullable<CirrusOptions["fetch"]>;

/** Returns the transport of a client: the caller's own `fetch`, or else the global one. */
export function createTransport(ownFetch: Fetch | undefined): Transport {
  return (request) => new FetchCall(ownFetch ?? fetch, request);
}

class FetchCall implements HttpCall {
  readonly response: Promise<HttpResponse>;
  mayHaveArrived = true;
  readonly #controller = new AbortController();

  constructor(send: Fetch, request: HttpRequest) {
    this.response = this.#post(send, request);
  }

  cancel(): void {
    this.#controller.abort();
  }

  async #post(send: Fetch, { endpoint, path, headers, body }: HttpRequest): Promise<HttpResponse> {
    try {
      const response = await send(endpoint + path, { method: "POST", headers, body, signal: this.#controller.signal });
      const reader = response.body?.getReader();
      return { status: response.status, headers: response.headers, read: async () => (await reader?.read())?.value };
    } catch (error) {
      const source = sourceOf(error);
      if (source instanceof Error && "code" in source && NEVER_SENT.has(source.code)) this.mayHaveArrived = false;
      throw error;
    }
  }
}
