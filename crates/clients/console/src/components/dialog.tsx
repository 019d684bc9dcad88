import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { useAction } from "../requests";
import { Failure } from "./feedback";
import { type Fields, Form } from "./form";

interface Question {
  title: string;
  /** The text of the button that acts. */
  confirm: string;
  /** If so, the children say what will be lost. */
  isDestructive?: boolean;
  /** The dialog stays open if this fails. Without it, the dialog only shows something. */
  onConfirm: ((fields: Fields) => Promise<unknown>) | undefined;
  children: ComponentChildren;
}

export function Dialog({ title, confirm, isDestructive, onConfirm, onClose, children }: Question & { onClose: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => dialog.current!.showModal(), []);
  const action = useAction(async (fields: Fields) => {
    await onConfirm?.(fields);
    dialog.current?.close("done");
  });
  // A request that was sent cannot be cancelled, and its outcome must be seen. A browser lets no page refuse a second Escape.
  const closed = () => (action.isRunning && !dialog.current!.returnValue ? dialog.current!.showModal() : onClose());
  return (
    <dialog ref={dialog} aria-label={title} onClose={closed}>
      <Form class="stack" onSubmit={action.run}>
        <h2>{title}</h2>
        {children}
        <div class="stack answer">
          <Failure error={action.error} />
          <div class="row end">
            <button type="button" disabled={action.isRunning} onClick={() => dialog.current!.close()}>
              {onConfirm ? "Cancel" : "Close"}
            </button>
            {onConfirm && (
              <button class={isDestructive ? "danger" : "primary"} aria-busy={action.isRunning}>
                {confirm}
              </button>
            )}
          </div>
        </div>
      </Form>
    </dialog>
  );
}

/** A button that asks first. The question stays as it was at the click, even if the page changes behind it. */
export function DialogButton({
  label,
  look,
  isHidden,
  ...question
}: Question & { label: string; look?: "primary" | "link"; isHidden?: boolean }) {
  const [asked, setAsked] = useState<Question>();
  return (
    <>
      {!isHidden && (
        <button type="button" class={look} onClick={() => setAsked(question)}>
          {label}
        </button>
      )}
      {asked && <Dialog {...asked} onClose={() => setAsked(undefined)} />}
    </>
  );
}
