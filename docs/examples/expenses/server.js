// Serves the page, and signs users in. No data passes through here: the page talks to the nodes itself.
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { Cirrus, Operation } from "cirrus-db";
import { Access } from "cirrus-db/v1/access";

const endpoints = process.env.NODES.split(",");
const db = new Cirrus({ endpoints, token: process.env.SERVER_TOKEN });
const FILES = { "/": ["index.html", "text/html"], "/page.js": ["page.js", "text/javascript"] };

// This example believes any name. Your application checks a password here, or asks an identity provider.
async function signIn(user) {
  // The first write creates the database from its schema.
  await db.batch([Operation.put(`{${user}}.member`, "yes"), Operation.sql(db.database(user, "expenses"), "DELETE FROM reminders WHERE 0")]);
  const { token } = await db.raw.send(Access.method.createToken, { onlyUser: Buffer.from(user), onlyRoles: ["member"] });
  return { user, token, endpoints };
}

async function answer({ method, url }) {
  const user = /^\/sign-in\/([a-z]{1,20})$/.exec(url)?.[1];
  if (method === "POST" && user) return [200, "application/json", JSON.stringify(await signIn(user))];
  const [file, type] = FILES[url] ?? [];
  return file ? [200, type, readFileSync(file)] : [404, "text/plain", "Not found"];
}

createServer(async (request, response) => {
  const [status, type, body] = await answer(request).catch((error) => [503, "text/plain", error.message]);
  response.writeHead(status, { "content-type": `${type}; charset=utf-8` }).end(body);
}).listen(process.env.PORT, "127.0.0.1", () => {
  console.log(`Open http://127.0.0.1:${process.env.PORT}/ in two windows, as ada and as bob. Ctrl-C stops it, and deletes the data.`);
});
