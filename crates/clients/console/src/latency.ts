import { sum } from "./format";

/** Estimates a quantile of a `latencyCounts`. It interpolates within the bucket, whose end is twice its beginning. */
export function quantileMs(latencyCounts: bigint[], share: number): number | null {
  let rank = share * sum(latencyCounts);
  for (const [power, count] of latencyCounts.map(Number).entries()) {
    if (count > 0 && rank <= count) return 2 ** (power + rank / count) / 1000;
    rank -= count;
  }
  return null;
}
