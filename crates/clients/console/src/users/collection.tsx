import { type KeyValuePair, ValueType } from "cirrus-db/v1/common";
import { Redis } from "cirrus-db/v1/redis";
import { preview, utf8 } from "../bytes";
import { Empty, Loaded } from "../components/feedback";
import { type Column, Table, usePages } from "../components/table";
import { useQuery } from "../requests";
import { db } from "../session";

type Reply = Uint8Array | Reply[];

const ROWS = 20;
const NAMES = ["string", "list", "hash", "set", "sorted set", "stream"];
const HEADINGS = [[], ["Index", "Element"], ["Field", "Value"], ["Member"], ["Member", "Score"], ["Id", "Fields and values"]];
const NUMERIC = ["Index", "Score", "Id"];

/** The beginning of a string, or the type of a collection. */
export const summary = ({ value, valueType }: KeyValuePair, lengthMax?: number) =>
  valueType === ValueType.UNSPECIFIED ? preview(value, lengthMax) : `(${NAMES[valueType]})`;

/** Runs one of Redis's commands that only reads. */
async function ask(command: string, key: Uint8Array, rest: (string | number)[], signal: AbortSignal): Promise<Reply[]> {
  const words = [utf8(command), key, ...rest.map((word) => utf8(`${word}`))];
  const bulks = words.flatMap((word) => [...utf8(`$${word.length}\r\n`), ...word, 13, 10]);
  const units = [{ commands: Uint8Array.from([...utf8(`*${words.length}\r\n`), ...bulks]) }];
  const { results } = await db.raw.send(Redis.method.execute, { key, units }, { signal });
  let input = results[0]!.replies[0]!;
  const take = (length: number) => {
    const taken = input.subarray(0, length);
    input = input.subarray(length + 2);
    return taken;
  };
  const decode = (): Reply => {
    const line = new TextDecoder().decode(take(input.indexOf(13)));
    if (line[0] === "-") throw new Error(line.slice(1));
    return line[0] === "*" ? Array.from({ length: Number(line.slice(1)) }, decode) : take(Number(line.slice(1)));
  };
  return decode() as Reply[];
}

const shown = (reply: Reply): string => (Array.isArray(reply) ? reply.slice(0, 20).map(shown).join(" ") : preview(reply));
const grouped = (words: Reply[], width: number) =>
  Array.from({ length: words.length / width }, (_, row) => words.slice(row * width, (row + 1) * width).map(shown));

/** Returns the rows from a position on, and the next position. All types begin at "0". */
async function readPage({ key, valueType }: KeyValuePair, start: string, signal: AbortSignal) {
  const first = Number(start);
  if (valueType === ValueType.HASH || valueType === ValueType.SET) {
    const [cursor, found] = await ask(valueType === ValueType.HASH ? "HSCAN" : "SSCAN", key, [start, "COUNT", ROWS], signal);
    return { rows: grouped(found as Reply[], HEADINGS[valueType]!.length), next: shown(cursor!) === "0" ? undefined : shown(cursor!) };
  }
  let rows;
  if (valueType === ValueType.STREAM) rows = grouped((await ask("XRANGE", key, [start, "+", "COUNT", ROWS + 1], signal)).flat(), 2);
  else if (valueType === ValueType.ZSET) rows = grouped(await ask("ZRANGE", key, [first, first + ROWS, "WITHSCORES"], signal), 2);
  else rows = (await ask("LRANGE", key, [first, first + ROWS], signal)).map((element, row) => [`${first + row}`, shown(element)]);
  return { rows: rows.slice(0, ROWS), next: rows[ROWS] && (valueType === ValueType.STREAM ? rows[ROWS][0] : `${first + ROWS}`) };
}

export function Elements({ pair }: { pair: KeyValuePair }) {
  const [start, pageButtons] = usePages<string>("0");
  const page = useQuery((signal) => readPage(pair, start, signal), [start]);
  const columns = HEADINGS[pair.valueType]!.map((heading, at): Column<string[]> => [
    heading,
    (row) => row[at],
    NUMERIC.includes(heading) ? "narrow" : "data",
  ]);
  return (
    <Loaded query={page}>
      {({ rows, next }) => (
        <>
          <Table label="Elements" rows={rows} columns={columns} empty={<Empty title="No elements" />} />
          {pageButtons(next)}
        </>
      )}
    </Loaded>
  );
}
