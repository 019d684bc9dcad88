// Keys, users and values are bytes that somebody else has chosen. Their text here shows every byte, and leads back to the same bytes.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
/** Characters that are invisible or reorder their neighbours, and all spaces but a single one between words. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Default_Ignorable_Code_Point}]|(?! )\p{Z}|^ | (?= |$)/gu;
/** A browser needs seconds to lay out a much longer text. */
export const SHOWN_BYTES_MAX = 32_000;
const PREVIEW_BYTES = 160;

export const utf8 = (text: string): Uint8Array => new TextEncoder().encode(text);

export function textIfValid(bytes: Uint8Array): string | undefined {
  try {
    return strict.decode(bytes);
  } catch (error) {
    if (error instanceof TypeError) return undefined;
    throw error;
  }
}

const hex = (byte: number) => `\\x${byte.toString(16).padStart(2, "0")}`;

/** Writes hidden characters and bytes that are not UTF-8 as `\xNN`. So is a backslash that would look like one of them. */
export function escapeBytes(bytes: Uint8Array): string {
  const text = textIfValid(bytes);
  if (text === undefined)
    return Array.from(bytes, (byte) => (byte > 32 && byte < 127 && byte !== 92 ? String.fromCharCode(byte) : hex(byte))).join("");
  return text.replace(/\\(?=x[0-9a-fA-F]{2})/g, hex(92)).replace(HIDDEN, (hidden) => Array.from(utf8(hidden), hex).join(""));
}

export function unescapeBytes(text: string): Uint8Array {
  return Uint8Array.from(text.split(/\\x([0-9a-fA-F]{2})/).flatMap((part, index) => (index % 2 ? parseInt(part, 16) : [...utf8(part)])));
}

/** For a text area, which keeps line feeds and tabs, but no carriage returns. */
const editableText = (bytes: Uint8Array): string =>
  escapeBytes(bytes).replaceAll("\\x0a", "\n").replaceAll("\\x09", "\t").replaceAll("\\x20", " ");

/** The beginning of a value, for a list. */
export function preview(bytes: Uint8Array, lengthMax = PREVIEW_BYTES): string {
  let end = lengthMax;
  while (end > lengthMax - 3 && (bytes[end] ?? 0) >> 6 === 2) end--;
  return editableText(bytes.subarray(0, end)) + (bytes.length > end ? "…" : "");
}

/** Keeps the line breaks of a text visible where it gets only one line. */
export const oneLine = (text: string): string => text.replaceAll("\n", "↵");

/** A name or a message that a client has chosen, and that arrives as text. */
export const escapeText = (text: string, lengthMax = 100): string =>
  escapeBytes(utf8(text.slice(0, lengthMax))) + (text.length > lengthMax ? "…" : "");

/** The rule of `routing_key` in crates/base/proto/src/routing.rs. */
export function userOfKey(key: Uint8Array): string {
  const open = key.indexOf(123);
  const close = key.indexOf(125, open);
  return escapeBytes(open >= 0 && close > open + 1 ? key.subarray(open + 1, close) : key);
}
