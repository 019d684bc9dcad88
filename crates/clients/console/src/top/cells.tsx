import { escapeBytes, escapeText } from "../bytes";
import { Name } from "../components/name";
import { shortDuration } from "../format";
import { href } from "../route";

export const micros = (us: bigint): string => shortDuration(Number(us) / 1000);

/** Statements and descriptions may be much longer than names. */
export const longText = (text: string): string => escapeText(text, 2000);

export function UserLink({ user, dbname }: { user: Uint8Array; dbname?: string }) {
  if (user.length === 0) return <>–</>;
  const name = escapeBytes(user);
  const text = dbname ? `${name}/${escapeText(dbname)}` : name;
  return (
    <a href={dbname ? href("users", name, "databases", dbname) : href("users", name)}>
      <Name text={text} />
    </a>
  );
}
