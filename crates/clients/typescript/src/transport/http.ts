// What the client needs from HTTP. The entry `imports` in package.json chooses between http-node.ts and http-fetch.ts.

/** Headers or trailers. Names are in lower case. */
export interface HeaderFields {
  get(name: string): string | null | undefined;
}

export interface HttpRequest {
  /** A URL without a slash at its end. */
  endpoint: string;
  /** What follows the endpoint. It begins with a slash. */
  path: string;
  headers: Record<string, string>;
  body: Uint8Array<ArrayBuffer>;
}

export interface HttpResponse {
  status: number;
  headers: HeaderFields;
  /** Returns the next part of the body, or nothing at its end. While nobody reads, the sender has to wait. */
  read(): Promise<Uint8Array | undefined>;
}

/** A POST that is under way. Its response must be read to the end, or it must be cancelled. */
export interface HttpCall {
  readonly response: Promise<HttpResponse>;
  /** False only if it is certain that no server has got the request so far. */
  readonly mayHaveArrived: boolean;
  cancel(): void;
}

export type Transport = (request: HttpRequest) => HttpCall;

/** The `fetch` of Node.js wraps the error that says what has happened. */
export function sourceOf(error: unknown): unknown {
  return error instanceof Error && error.cause instanceof Error ? error.cause : error;
}
