import type { KeyValuePair } from "cirrus-db/v1/common";
import { KeyValue } from "cirrus-db/v1/key_value";
import { useState } from "preact/hooks";
import { escapeBytes, oneLine, preview, SHOWN_BYTES_MAX, unescapeBytes, userOfKey } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Empty, Loaded } from "../components/feedback";
import { Field, type Fields } from "../components/form";
import { Card } from "../components/layout";
import { Name } from "../components/name";
import { PAGE_ROWS, Table, usePages } from "../components/table";
import { size, time } from "../format";
import { useDebounced, useQuery } from "../requests";
import { db, hasReason, nodeTimeMs } from "../session";
import { Elements, summary } from "./collection";
import { may } from "./rights";

export function Keys({ user }: { user: string }) {
  const [text, setText] = useState("");
  const [added, setAdded] = useState(0);
  const prefix = useDebounced(text);
  const mayWrite = useQuery(() => may("write", { key: unescapeBytes(`${prefix}{${user}}`) }), [user, prefix]).data ?? false;
  const add = async (field: Fields) => {
    const key = unescapeBytes(field("key"));
    if (userOfKey(key) !== user) throw new Error(`This key would belong to the user ${userOfKey(key)}. Put {${user}} into it.`);
    await db.put(key, unescapeBytes(field("value")), { condition: "absent" });
    setAdded(added + 1);
  };
  const actions = (
    <>
      <input
        type="search"
        aria-label="Prefix"
        placeholder="Keys that begin with…"
        value={text}
        onInput={(event) => setText(event.currentTarget.value)}
      />
      {mayWrite && (
        <DialogButton label="New key" look="primary" title="New key" confirm="Save" onConfirm={add}>
          <Field label="Key" name="key" defaultValue={`{${user}}.`} required />
          <ValueField value={new Uint8Array()} readOnly={false} />
        </DialogButton>
      )}
    </>
  );
  return (
    <Card title="Keys" actions={actions}>
      <KeyList key={`${added} ${prefix}`} user={user} prefix={prefix} mayWrite={mayWrite} />
    </Card>
  );
}

function ValueField({ value, readOnly }: { value: Uint8Array; readOnly: boolean }) {
  const [text] = useState(() => preview(value, SHOWN_BYTES_MAX));
  return <Field label="Value" name="value" rows={8} defaultValue={text} readOnly={readOnly} hint="`\xNN` stands for any byte." />;
}

function KeyList({ user, prefix, mayWrite }: { user: string; prefix: string; mayWrite: boolean }) {
  const [start, pageButtons] = usePages<Uint8Array>(new Uint8Array());
  const page = useQuery(
    async (signal) => {
      const isNarrowed = `{${user}}`.startsWith(prefix) && !(await may("read", { prefix: unescapeBytes(prefix) }));
      const request = {
        user: unescapeBytes(user),
        prefix: unescapeBytes(isNarrowed ? `{${user}}` : prefix),
        start,
        limit: BigInt(PAGE_ROWS + 1),
      };
      const pairs = [];
      for await (const more of db.raw.stream(KeyValue.method.scan, request, { signal })) pairs.push(...more.pairs);
      return { pairs, isNarrowed };
    },
    [start],
  );
  return (
    <Loaded query={page}>
      {({ pairs, isNarrowed }) => (
        <>
          {isNarrowed && (
            <p class="muted">
              You may not scan all keys, so these are only those that begin with <code>{`{${user}}`}</code>.
            </p>
          )}
          <Table
            label="Keys"
            rows={pairs.slice(0, PAGE_ROWS)}
            keyOf={({ key }) => escapeBytes(key)}
            empty={
              <Empty title="No keys">
                {prefix ? "None of this user's keys begins like that." : `This user's keys have \`{${user}}\` in them.`}
              </Empty>
            }
            columns={[
              ["Key", ({ key }) => <Name text={escapeBytes(key)} lengthMax={72} />, "data"],
              ["Value", (pair) => oneLine(summary(pair)), "line"],
              ["Size", ({ value, valueType }) => (valueType ? "" : size(value.length)), "number"],
              ["Expires", ({ expiresAtMs }) => time(expiresAtMs), "narrow"],
              ["Actions", (pair) => <KeyActions pair={pair} mayWrite={mayWrite} onChange={page.reload} />, "actions"],
            ]}
          />
          {pageButtons(pairs[PAGE_ROWS]?.key)}
        </>
      )}
    </Loaded>
  );
}

function KeyActions({ pair, mayWrite, onChange }: { pair: KeyValuePair; mayWrite: boolean; onChange: () => void }) {
  const { key, value, flags, expiresAtMs, valueType } = pair;
  const isCut = value.length > SHOWN_BYTES_MAX;
  const isEditable = mayWrite && !isCut && !valueType;
  const condition = { version: Number(pair.version) };
  const change = (write: Promise<unknown>) =>
    write.then(onChange, (error: unknown) => {
      throw hasReason(error, "CONDITION_FAILED")
        ? new Error("The key has changed since it was loaded, so it was left alone. Reload the page.")
        : error;
    });
  const save = async (field: Fields) => {
    const ttlMs = expiresAtMs ? Math.max(1, Number(expiresAtMs) - (await nodeTimeMs())) : undefined;
    return change(db.put(key, unescapeBytes(field("value")), { condition, flags, ttlMs }));
  };
  return (
    <>
      <DialogButton
        label={isEditable ? "Edit" : "View"}
        look="link"
        title={escapeBytes(key)}
        confirm="Replace the value"
        onConfirm={isEditable ? save : undefined}
      >
        {valueType ? <Elements pair={pair} /> : <ValueField value={value} readOnly={!isEditable} />}
        {isCut && (
          <p>
            These are the first {size(SHOWN_BYTES_MAX)}. For the whole value, use <code>cirrus get</code> and <code>cirrus put</code>.
          </p>
        )}
      </DialogButton>
      {mayWrite && (
        <DialogButton
          label="Delete"
          look="link"
          title={`Delete ${escapeBytes(key)}?`}
          confirm="Delete the key"
          isDestructive
          onConfirm={() => change(db.delete(key, { condition }))}
        >
          <p>{valueType ? "All of its elements" : `Its value of ${size(value.length)}`} will be lost:</p>
          <pre>{summary(pair)}</pre>
        </DialogButton>
      )}
    </>
  );
}
