import { useMemo, useSyncExternalStore } from "react";
import type { CirrusError } from "./error.js";
import type { LiveQuery } from "./live/query.js";

export interface LiveState<T> {
  /** The latest result. It stays while there is an error. */
  readonly data: T | undefined;
  /** Why the query has no current result. The next result clears it. */
  readonly error: CirrusError | undefined;
  /** Whether neither a result nor an error has come yet. */
  readonly isLoading: boolean;
}

/**
 * Renders a component again whenever a live query's result changes. The query may be created anew in each render: the hook subscribes again
 * only if it differs. Without a query, it does nothing.
 *
 * @example
 * const { data, error } = useLiveQuery(db.database(user, "notes").liveQuery<{ text: string }>("SELECT text FROM notes"));
 */
export function useLiveQuery<T>(query: LiveQuery<T> | undefined): LiveState<T> {
  // Each query has a store of its own, so that no render shows the result of the previous one.
  const store = useMemo(() => createStore(query), query?.identity ?? [undefined, undefined, undefined]);
  return useSyncExternalStore(store.subscribe, store.read, store.read);
}

function createStore<T>(query: LiveQuery<T> | undefined) {
  let state: LiveState<T> = { data: undefined, error: undefined, isLoading: query !== undefined };
  return {
    read: () => state,
    subscribe(onChange: () => void): () => void {
      const set = (data: T | undefined, error: CirrusError | undefined) => {
        state = { data, error, isLoading: false };
        onChange();
      };
      const unsubscribe = query?.subscribe(
        (data) => set(data, undefined),
        (error) => set(state.data, error),
      );
      return () => unsubscribe?.();
    },
  };
}
