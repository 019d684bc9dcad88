const TOKEN = /--.*|\/\*[^]*?(?:\*\/|$)|'[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|\w+|\S/g;

/** Splits a script as `sqlite3_complete` would: at each semicolon, but a trigger only after "; END". */
export function splitStatements(script: string): string[] {
  const statements = [];
  let [start, tokens] = [0, [] as string[]];
  for (const { 0: token, index } of script.matchAll(TOKEN)) {
    if (token.startsWith("--") || token.startsWith("/*")) continue;
    const isInTrigger = /^CREATE (TEMP\w* )?TRIGGER\b/.test(tokens.slice(0, 3).join(" ")) && tokens.slice(-2).join(" ") !== "; END";
    if (token !== ";" || isInTrigger) {
      tokens.push(token.toUpperCase());
      continue;
    }
    if (tokens.length > 0) statements.push(script.slice(start, index).trim());
    [start, tokens] = [index + 1, []];
  }
  return tokens.length > 0 ? [...statements, script.slice(start).trim()] : statements;
}
