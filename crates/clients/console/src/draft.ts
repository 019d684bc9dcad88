import { useState } from "preact/hooks";

/** Text that outlives a reload and a visit to another page, until its tab is closed or the user signs out. */
export function useDraft(name: string): [string | undefined, (text: string | undefined) => void] {
  const key = `cirrus.draft.${name}`;
  const [draft, setDraft] = useState(() => sessionStorage.getItem(key) ?? undefined);
  const store = (text: string | undefined) => {
    setDraft(text);
    if (text === undefined) sessionStorage.removeItem(key);
    else sessionStorage.setItem(key, text);
  };
  return [draft, store];
}
