type Numeric = number | bigint;

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, maximumFractionDigits: 2, roundingPriority: "lessPrecision" });
const list = new Intl.ListFormat("en-GB");
const moment = new Intl.DateTimeFormat("en", {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

export const count = (value: Numeric): string => whole.format(value);
export const rounded = (value: number): string => short.format(value);
export const counted = (value: Numeric, noun: string): string => `${count(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
/** For example "node 2", or "nodes 2 and 3". */
export const listed = (noun: string, items: (string | Numeric)[]): string =>
  `${noun}${items.length === 1 ? "" : "s"} ${list.format(items.map(String))}`;
export const sum = (values: Numeric[]): number => values.reduce<number>((total, value) => total + Number(value), 0);
export const capitalized = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1);
/** Turns the name of an enum's value into words. */
export const words = (name = "unknown"): string => name.toLowerCase().replaceAll("_", " ");

export function size(bytes: Numeric): string {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, Number(bytes))) / 3));
  return `${rounded(Number(bytes) / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export function duration(ms: number): string {
  const units = [
    [86_400_000, "d"],
    [3_600_000, "h"],
    [60_000, "min"],
    [1000, "s"],
  ] as const;
  const [length, unit] = units.find(([length]) => ms >= length) ?? [1, "ms"];
  return `${rounded(ms / length)} ${unit}`;
}

/** For the time of a call, which is often a few microseconds. */
export const shortDuration = (ms: number): string => (ms < 1 ? `${rounded(1000 * ms)} µs` : duration(ms));

/** Local time. Clients choose expiries and timers, which may be beyond what a Date can hold. */
export function time(atMs: Numeric): string {
  const date = new Date(Number(atMs));
  if (!atMs) return "–";
  if (Number.isNaN(date.getTime())) return "in the far future";
  return (date.getFullYear() === new Date().getFullYear() ? "" : `${date.getFullYear()} `) + moment.format(date);
}
