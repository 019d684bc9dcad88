import { autocompletion } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { bracketMatching, HighlightStyle, indentOnInput, indentUnit, syntaxHighlighting } from "@codemirror/language";
import { lintKeymap } from "@codemirror/lint";
import { searchKeymap } from "@codemirror/search";
import { Compartment, EditorState, type Extension, Transaction } from "@codemirror/state";
import { EditorView, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useLayoutEffect, useMemo, useRef } from "preact/hooks";

const colours = HighlightStyle.define([
  { tag: tags.keyword, color: "var(--keyword)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: [tags.number, tags.bool, tags.null], color: "var(--warning)" },
  { tag: [tags.typeName, tags.standard(tags.variableName)], color: "var(--info)" },
  { tag: tags.comment, color: "var(--muted)" },
]);

const theme = EditorView.theme({
  "&": { maxHeight: "68vh", fontSize: "13px" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.6" },
  ".cm-content": { minHeight: "6rem", caretColor: "var(--text)" },
  ".cm-gutters": { background: "var(--surface)", color: "var(--muted)", border: "none" },
  ".cm-tooltip, .cm-panels, .cm-button, .cm-textfield": { background: "var(--surface)", color: "var(--text)", borderColor: "var(--line)" },
  ".cm-collapsedLines": { background: "var(--neutral-soft)", color: "var(--muted)" },
  ".cm-deletedChunk": { background: "var(--bad-soft)" },
  "&.cm-merge-b .cm-changedLine": { background: "var(--good-soft)" },
});

interface EditorProps {
  label: string;
  value: string;
  /** The language, and whatever else depends on the text. Keep it the same between renders. */
  extension: Extension;
  /** Without it, the text cannot be edited. */
  onChange?: (text: string) => void;
  /** For Ctrl-Enter. */
  onRun?: () => void;
}

export function Editor(props: EditorProps) {
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(null);
  const latest = useRef(props);
  latest.current = props;
  const language = useMemo(() => new Compartment(), []);
  useLayoutEffect(() => {
    const run = () => {
      latest.current.onRun?.();
      return true;
    };
    // In a document, CodeMirror would add a <style>, which the content security policy forbids. A shadow root adopts its sheets instead.
    const root = host.current!.attachShadow({ mode: "open" });
    const extensions = [
      [lineNumbers(), highlightSpecialChars(), history(), bracketMatching(), indentOnInput(), indentUnit.of("    "), autocompletion()],
      [theme, EditorView.lineWrapping, syntaxHighlighting(colours), language.of(props.extension), EditorState.readOnly.of(!props.onChange)],
      keymap.of([{ key: "Mod-Enter", run }, ...defaultKeymap, ...historyKeymap, ...searchKeymap, ...lintKeymap]),
      EditorView.contentAttributes.of({ "aria-label": props.label, tabindex: "0" }),
      EditorView.updateListener.of(({ docChanged, state, transactions }) => {
        if (docChanged && !transactions.some((one) => one.annotation(Transaction.remote))) latest.current.onChange?.(state.sliceDoc());
      }),
    ];
    const created = (view.current = new EditorView({ doc: props.value, extensions, parent: root, root }));
    return () => created.destroy();
  }, []);
  useLayoutEffect(() => view.current!.dispatch({ effects: language.reconfigure(props.extension) }), [props.extension]);
  useLayoutEffect(() => {
    const { doc } = view.current!.state;
    const changes = { from: 0, to: doc.length, insert: props.value };
    if (doc.toString() !== props.value) view.current!.dispatch({ changes, annotations: Transaction.remote.of(true) });
  }, [props.value]);
  return <div class="editor" ref={host} />;
}
