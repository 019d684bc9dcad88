// The script of the page that Chromium loads.
import { Cirrus } from "cirrus-db";
import { useLiveQuery } from "cirrus-db/react";
import { createElement, StrictMode } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";

const parameters = new URLSearchParams(location.search);
const root = createRoot(document.body.appendChild(document.createElement("main")));
let streams = 0;
const db = new Cirrus({
  endpoints: parameters.getAll("endpoint"),
  timeoutMs: Number(parameters.get("patience")),
  attemptTimeoutMs: Number(parameters.get("patience")),
  fetch(url, init) {
    if (url.endsWith("/Subscribe")) streams++;
    return fetch(url, init);
  },
});

function Notes({ user }: { user: string | undefined }) {
  const query = user === undefined ? undefined : db.database(user, "notes").liveQuery<{ text: string }>("SELECT text FROM notes");
  const { data, error, isLoading } = useLiveQuery(query);
  return createElement("p", {}, isLoading ? "loading" : (error?.reason ?? data?.map(({ text }) => text).join("+") ?? "nobody"));
}

const application = {
  Cirrus,
  db,
  streams: () => streams,
  /** Shows the notes of each user, and returns the texts of the first render. */
  show(users: (string | undefined)[]): string[] {
    flushSync(() => root.render(createElement(StrictMode, {}, ...users.map((user) => createElement(Notes, { user })))));
    return [...document.querySelectorAll("p")].map((paragraph) => paragraph.innerText);
  },
};

declare global {
  interface Window {
    application: typeof application;
  }
}

window.application = application;
