// The argument is the URL of a database whose schema is the folder `prisma/migrations`.
import assert from "node:assert/strict";
import { PrismaLibSql } from "@prisma/adapter-libsql";
import { PrismaClient } from "./generated/index.js";

const adapter = new PrismaLibSql({ url: process.argv[2] });
const prisma = new PrismaClient({ adapter, transactionOptions: { maxWait: 60_000, timeout: 60_000 } });

await prisma.$transaction((tx) => tx.author.create({ data: { name: "Ada", posts: { create: { title: "Notes" } } } }));
const undone = prisma.$transaction(async (tx) => {
  await tx.author.deleteMany();
  assert.equal(await tx.post.count(), 0);
  throw new Error("changed my mind");
});
await assert.rejects(undone, /changed my mind/);
await assert.rejects(prisma.post.create({ data: { title: "Lost", authorId: 99 } }), /FOREIGN KEY/i);

const posts = await prisma.post.findMany({ include: { author: true } });
assert.deepEqual(posts.map(({ author, title, createdAt }) => [author.name, title, createdAt instanceof Date]), [["Ada", "Notes", true]]);
await prisma.$disconnect();
