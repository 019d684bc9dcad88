// Serves the page, and signs users in. The page gets its data from the nodes itself.
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { Cirrus } from "cirrus-db";
import { Access } from "cirrus-db/v1/access";

const endpoints = process.env.NODES.split(",");
const db = new Cirrus({ endpoints, token: process.env.SERVER_TOKEN });
const FILES = { "/": ["index.html", "text/html"], "/page.js": ["page.js", "text/javascript"] };

// This example believes any name. Your application checks a password here, or asks an identity provider.
async function signIn(user) {
  const { token } = await db.raw.send(Access.method.createToken, { onlyUser: Buffer.from(user), onlyRoles: ["expenses-user"] });
  return { user, token, endpoints };
}

// This stands in for another service, such as a chat. A real one ignores a key that it has seen before.
async function receiveWebhook(request) {
  console.log(`Received ${request.headers["idempotency-key"]}: ${await text(request)}`);
  return [200, "text/plain", "Thank you"];
}

async function answer(request) {
  const { method, url } = request;
  if (method === "POST" && url === "/webhook") return receiveWebhook(request);
  const user = /^\/sign-in\/([a-z]{1,20})$/.exec(url)?.[1];
  if (method === "POST" && user) return [200, "application/json", JSON.stringify(await signIn(user))];
  const [file, type] = FILES[url] ?? [];
  return file ? [200, type, readFileSync(file)] : [404, "text/plain", "Not found"];
}

createServer(async (request, response) => {
  const [status, type, body] = await answer(request).catch((error) => [503, "text/plain", error.message]);
  response.writeHead(status, { "content-type": `${type}; charset=utf-8` }).end(body);
}).listen(process.env.PORT, "127.0.0.1", () => {
  console.log(`Open http://127.0.0.1:${process.env.PORT}/ in two windows, as ada and as bob.`);
});
