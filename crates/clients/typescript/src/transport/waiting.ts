/** `setTimeout` fires at once if it is given more than this. */
const TIMER_MAX_MS = 2 ** 31 - 1;

export type Timer = ReturnType<typeof setTimeout>;

export function startTimer(delayMs: number, fire: () => void): Timer {
  return setTimeout(fire, Math.max(0, Math.min(delayMs, TIMER_MAX_MS)));
}

/** Calls `react` once the signal is aborted, which may be now. Returns a function that takes this back. */
export function onAbort(signal: AbortSignal | undefined, react: () => void): () => void {
  if (signal?.aborted) react();
  else signal?.addEventListener("abort", react, { once: true });
  return () => signal?.removeEventListener("abort", react);
}

/** Waits for work that may not heed the signal itself. */
export function untilAborted<T>(work: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  return new Promise((resolve, reject) => {
    const forget = onAbort(signal, () => reject(signal?.reason));
    work.finally(forget).then(resolve, reject);
  });
}

export async function sleep(durationMs: number, signal: AbortSignal | undefined): Promise<void> {
  let timer: Timer | undefined;
  try {
    await untilAborted(new Promise<void>((resolve) => (timer = startTimer(durationMs, resolve))), signal);
  } finally {
    clearTimeout(timer);
  }
}
