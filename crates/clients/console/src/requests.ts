// Hooks that tie requests to the life of a component.
import { useEffect, useMemo, useReducer, useRef, useState } from "preact/hooks";

export interface Query<T> {
  /** The latest answer for these inputs. It stays while there is an error. */
  data?: T;
  error?: unknown;
  reload(): void;
}

const RECONNECT_MS = 2000;
const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

function useCounter(): [number, () => void] {
  return useReducer<number, void>((value) => value + 1, 0);
}

/** A hidden tab asks nothing. All tabs share a browser's six connections to a node, so their streams could block the visible one. */
function useIsVisible(): boolean {
  const [, render] = useCounter();
  useEffect(() => {
    const changed = () => render();
    document.addEventListener("visibilitychange", changed);
    return () => document.removeEventListener("visibilitychange", changed);
  }, []);
  return !document.hidden;
}

type Source<T> = (signal: AbortSignal, publish: (data: T) => void) => Promise<void>;

function useSource<T>(source: Source<T>, inputs: unknown[], pauseMs: number | undefined): Query<T> {
  // Other inputs get another state, so that no render shows one user's data under another's name.
  const state = useMemo<Omit<Query<T>, "reload">>(() => ({}), inputs);
  const [, render] = useCounter();
  const [round, reload] = useCounter();
  const isActive = useIsVisible() || pauseMs === undefined;
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    const update = (fields: typeof state) => {
      if (signal.aborted) return;
      Object.assign(state, fields);
      render();
    };
    void (async () => {
      while (isActive && !signal.aborted) {
        await source(signal, (data) => update({ data, error: undefined })).catch((error: unknown) => update({ error }));
        if (pauseMs === undefined) return;
        await sleep(pauseMs);
      }
    })();
    return () => controller.abort();
  }, [state, round, isActive]);
  return { ...state, reload };
}

/** Loads something when the inputs change, and again after each pause if there is one. */
export function useQuery<T>(load: (signal: AbortSignal) => Promise<T>, inputs: unknown[], pauseMs?: number): Query<T> {
  return useSource(async (signal, publish) => publish(await load(signal)), inputs, pauseMs);
}

/** How many items of a stream are kept. */
export const TAIL_LENGTH = 200;

/** The latest items of a stream, the newest first. A broken stream begins again, so it must repeat its past. */
export function useTail<T>(open: (signal: AbortSignal) => AsyncIterable<T[]>, inputs: unknown[]): Query<T[]> {
  const source: Source<T[]> = async (signal, publish) => {
    let items: T[] = [];
    let timer: number | undefined;
    try {
      for await (const more of open(signal)) {
        items = more.toReversed().concat(items).slice(0, TAIL_LENGTH);
        // A burst causes one render.
        timer ??= setTimeout(() => {
          timer = undefined;
          publish(items);
        }, 100);
      }
    } finally {
      clearTimeout(timer);
    }
  };
  return useSource(source, inputs, RECONNECT_MS);
}

export interface Action<Input, T> {
  run(input: Input): void;
  isRunning: boolean;
  result?: T;
  error?: unknown;
}

/** Work that the user starts. A second click while it runs does nothing. */
export function useAction<T, Input = void>(work: (input: Input) => Promise<T>): Action<Input, T> {
  const isRunning = useRef(false);
  const [outcome, setOutcome] = useState<{ result?: T; error?: unknown }>({});
  const run = async (input: Input) => {
    if (isRunning.current) return;
    isRunning.current = true;
    setOutcome({});
    const ended = await work(input).then(
      (result) => ({ result }),
      (error: unknown) => ({ error }),
    );
    isRunning.current = false;
    setOutcome(ended);
  };
  return { ...outcome, run, isRunning: isRunning.current };
}

/** Follows a text once the typing has paused. */
export function useDebounced(text: string): string {
  const [settled, setSettled] = useState(text);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(text), 200);
    return () => clearTimeout(timer);
  }, [text]);
  return settled;
}
