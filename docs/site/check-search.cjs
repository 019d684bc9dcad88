// Checks that the site's search finds the answers to everyday questions. It runs the site's own search library on the site's own index.
//   node check-search.cjs SITE          checks the queries in questions.tsv, and exits with 1 if one misses its page
//   node check-search.cjs SITE QUERY    prints the first hits for a query

const fs = require("node:fs");
const path = require("node:path");
const vm = require("node:vm");

// A reader looks at so many hits.
const HITS_MAX = 3;

// Returns a function that gives the addresses of a query's first hits, such as "keys/ttl.html#set-a-ttl".
function loadSearch(site) {
  const browser = {};
  browser.window = browser;
  browser.search = {};
  vm.createContext(browser);

  // mdBook adds a hash to the names of these files.
  for (const prefix of ["elasticlunr-", "searchindex-"]) {
    const name = fs.readdirSync(site).find((name) => name.startsWith(prefix));
    vm.runInContext(fs.readFileSync(path.join(site, name), "utf8"), browser);
  }

  const index = browser.elasticlunr.Index.load(browser.search.index);
  return (query) => {
    const hits = index.search(query, browser.search.search_options);
    return hits.slice(0, HITS_MAX).map((hit) => browser.search.doc_urls[hit.ref]);
  };
}

function readQuestions() {
  const lines = fs.readFileSync(path.join(__dirname, "questions.tsv"), "utf8").split("\n");
  const rows = lines.filter((line) => line !== "" && !line.startsWith("#"));
  return rows.map((row) => {
    const [query, answer] = row.split("\t");
    return { query, answer };
  });
}

function checkQuestions(search) {
  for (const { query, answer } of readQuestions()) {
    const hits = search(query);
    if (!hits.some((hit) => hit.startsWith(answer))) {
      console.error(`A search for "${query}" should find ${answer}, but finds: ${hits.join(", ") || "nothing"}`);
      process.exitCode = 1;
    }
  }
}

const [site, query] = process.argv.slice(2);
const search = loadSearch(site);
if (query === undefined) {
  checkQuestions(search);
} else {
  console.log(search(query).join("\n"));
}
