// Reads the error in an answer.
import { fromBinary } from "@bufbuild/protobuf";
import { base64Decode } from "@bufbuild/protobuf/wire";
import { CirrusError, type Code, codeOf, type ErrorDetails } from "../error.js";
import { ErrorInfoSchema, RetryInfoSchema } from "../generated/google/rpc/error_details_pb.js";
import { StatusSchema } from "../generated/google/rpc/status_pb.js";
import type { HeaderFields, HttpResponse } from "./http.js";

const QUOTED_CHARS_MAX = 300;

/** What gRPC makes of an answer that has no status of its own, such as a proxy's. */
const HTTP_CODES: Record<number, Code> = {
  401: "UNAUTHENTICATED",
  403: "PERMISSION_DENIED",
  404: "UNIMPLEMENTED",
  429: "UNAVAILABLE",
  502: "UNAVAILABLE",
  503: "UNAVAILABLE",
  504: "UNAVAILABLE",
};

/** Returns the error in headers or trailers that have a `grpc-status`, or nothing if that is OK. */
export function errorOfStatus(fields: HeaderFields): CirrusError | undefined {
  const code = codeOf(Number.parseInt(fields.get("grpc-status") ?? "", 10));
  if (code === "OK") return undefined;
  const message = decodePercents(fields.get("grpc-message") ?? "") || `the request failed with ${code}`;
  return new CirrusError(code, message, decodeDetails(fields.get("grpc-status-details-bin") ?? ""));
}

export async function errorOfForeignAnswer(endpoint: string, response: HttpResponse): Promise<CirrusError> {
  const quoted = await readBeginning(response);
  const message = `${endpoint} answered with HTTP status ${response.status}, and not with gRPC-Web${quoted && `: ${quoted}`}`;
  return new CirrusError(HTTP_CODES[response.status] ?? "UNKNOWN", message);
}

async function readBeginning(response: HttpResponse): Promise<string> {
  const decoder = new TextDecoder();
  let text = "";
  while (text.length < QUOTED_CHARS_MAX) {
    const chunk = await response.read();
    if (chunk === undefined) break;
    text += decoder.decode(chunk, { stream: true });
  }
  return text.slice(0, QUOTED_CHARS_MAX);
}

/** Unlike `decodeURIComponent`, this accepts a lone "%", which gRPC asks of a client. */
function decodePercents(text: string): string {
  const decodeRun = (run: string) => Uint8Array.from(run.slice(1).split("%"), (digits) => Number.parseInt(digits, 16));
  return text.replace(/(%[0-9a-f]{2})+/gi, (run) => new TextDecoder().decode(decodeRun(run)));
}

function decodeDetails(base64: string): ErrorDetails {
  const details: ErrorDetails = {};
  for (const { typeUrl, value } of fromBinary(StatusSchema, base64Decode(base64)).details) {
    if (typeUrl.endsWith(`/${ErrorInfoSchema.typeName}`)) {
      const { domain, reason, metadata } = fromBinary(ErrorInfoSchema, value);
      if (domain === "cirrus") Object.assign(details, { reason, metadata });
    } else if (typeUrl.endsWith(`/${RetryInfoSchema.typeName}`)) {
      const delay = fromBinary(RetryInfoSchema, value).retryDelay;
      if (delay !== undefined) details.retryAfterMs = Number(delay.seconds) * 1000 + Math.ceil(delay.nanos / 1e6);
    }
  }
  return details;
}
