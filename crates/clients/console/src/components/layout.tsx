import type { ComponentChildren } from "preact";
import { capitalized } from "../format";
import { href } from "../route";

interface Titled {
  title: ComponentChildren;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, parent, actions, children }: Titled & { parent?: string }) {
  return (
    <>
      <div class="heading">
        <h1>
          {parent && (
            <>
              <a href={href(parent)}>{capitalized(parent)}</a>
              <span class="muted"> / </span>
            </>
          )}
          {title}
        </h1>
        <div class="row">{actions}</div>
      </div>
      {children}
    </>
  );
}

export function Card({ title, actions, children }: Titled) {
  return (
    <section class="card" tabIndex={-1}>
      <div class="heading">
        <h2>{title}</h2>
        <div class="row">{actions}</div>
      </div>
      <div class="stack padded">{children}</div>
    </section>
  );
}

/** `tabs` has the label for each last part of the address. */
export function Tabs({ base, tabs, current }: { base: string[]; tabs: Record<string, string>; current: string }) {
  return (
    <nav class="tabs" aria-label="Tabs">
      {Object.entries(tabs).map(([tab, label]) => (
        <a href={href(...base, tab)} aria-current={tab === current && "page"}>
          {label}
        </a>
      ))}
    </nav>
  );
}

export function Stat({ label, value, children }: { label: string; value: string; children?: ComponentChildren }) {
  return (
    <div class="card stat" role="group" aria-label={label}>
      <span class="muted">{label}</span>
      <strong>{value}</strong>
      <span class="muted">{children}</span>
    </div>
  );
}
