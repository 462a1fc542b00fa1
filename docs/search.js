// The site's search worker. `make docs` appends this file to lunr and puts both in place of the theme's worker, which has no
// stemming, requires every word of a query and cannot rank guides above the specification.
const [SETUP, READY, QUERY, RESULT] = [0, 1, 2, 3]; // the theme's message types
const WEIGHTS = [ // score multipliers by URL; the first match applies
  [/\/(CHANGELOG|docs\/learn|docs\/tour|index.html#documentation)/, 0.3],
  [/\/specs\/(failure_model|glossary|simulator|explorer|history)/, 0.7],
  [/\/(specs\/|docs\/reference\/(python|testing))/, 0.3],
  [/\/(CONTRIBUTING|docs\/reference)/, 0.65],
  [/\/docs\/(backends|workloads)/, 0.8],
  [/./, 1],
];
// A query for one of these words also finds the manual's term.
const SYNONYMS = {
  directory: "master coordinator controller", kubernetes: "k8s", tls: "ssl mtls", authentication: "auth authorization rbac acl",
  memory: "ram", delete: "invalidate wipe erase", configuration: "config", maximum: "max", environment: "env",
  asyncio: "async", tenant: "tenancy multitenancy", disk: "drive", docker: "podman", error: "exception", failure: "outage",
  performance: "benchmark throughput speed qps", upgrade: "update", group: "entry", folder: "dir", deploy: "setup", set: "configure enable",
};
const stem = (word) => lunr.stemmer(new lunr.Token(word)).toString();
const aliases = new Map(Object.entries(SYNONYMS).flatMap(([term, words]) => words.split(" ").map((word) => [stem(word), stem(term)])));
const stripMarkup = (html) => html.replace(/<[^>]*>|&#?\w+;/g, (markup) => " ".repeat(markup.length)); // keeps the offsets
lunr.tokenizer.separator = /[^\p{L}\p{N}]/u;
let index, sections;

function buildIndex(items) {
  sections = items;
  index = lunr(function () {
    this.pipeline.reset();
    this.pipeline.add(lunr.stemmer);
    this.metadataWhitelist = ["position"];
    this.b(0.4);
    this.field("title", { boost: 3 });
    this.field("text");
    this.field("page", { boost: 0.5 });
    items.forEach(({ title, text, path }, id) => this.add({ id, title: stripMarkup(title), text: stripMarkup(text), page: path.at(-1) }));
  });
}

// Finds the sections that contain a word or its synonym. Prefix matches score low, and typos are tried only if nothing else matches.
function findSections(word) {
  const find = (term, weight, options) =>
    index.query((query) => query.term(term, { usePipeline: false, ...options })).map((hit) => ({ ...hit, score: hit.score * weight }));
  const root = stem(word);
  const hits = [...find(root, 1), ...(aliases.has(root) ? find(aliases.get(root), 0.9) : [])];
  if (word.length > 3 || !hits.length) hits.push(...find(`${word}*`, 0.3));
  return hits.length || word.length < 5 ? hits : find(root, 0.3, { editDistance: 1 });
}

function search(input) {
  const tokens = lunr.tokenizer(input);
  const meaningful = tokens.filter(lunr.stopWordFilter);
  const found = new Map();
  (meaningful.length ? meaningful : tokens).forEach((token, word) => {
    for (const { ref, score, matchData } of findSections(token.toString())) {
      if (!found.has(ref)) found.set(ref, { id: Number(ref), scores: new Map(), title: new Map(), text: new Map() });
      const hit = found.get(ref);
      const exact = lunr.tokenizer(sections[hit.id].title).some(({ str }) => str.startsWith(token.str)) ? 1.3 : 1;
      hit.scores.set(word, Math.max(score * exact, hit.scores.get(word) ?? 0));
      for (const fields of Object.values(matchData.metadata))
        for (const field of ["title", "text"])
          for (const [start, length] of fields[field]?.position ?? []) hit[field].set(start, { start, end: start + length, value: length, word });
    }
  });
  return [...found.values()].map((hit) => scoreHit(hit, input.trim().toLowerCase())).sort((a, b) => b.score - a.score).slice(0, 30);
}

// Prefers guides, sections with more of the words, adjacent words, and headings that contain the whole query.
function scoreHit(hit, query) {
  let phrase = 1;
  const matches = ["title", "text"].map((field) => {
    let ranges = [...hit[field].values()].sort((a, b) => a.start - b.start);
    const pair = ranges.findIndex((a, n) => ranges[n + 1] && ranges[n + 1].word !== a.word && ranges[n + 1].start - a.end < 6);
    if (pair >= 0) [phrase, ranges] = [Math.max(phrase, field === "title" ? 2 : 1.6), ranges.slice(pair)]; // the excerpt starts at the pair
    return { field, value: { highlight: { ranges } } };
  });
  if (/[^a-z0-9]/.test(query) && sections[hit.id].title.toLowerCase().includes(query)) phrase = query.includes("_") ? 8 : 3;
  if (sections[hit.id].text.toLowerCase().includes(` <code>${query}</code> `) && /[._]/.test(query))
    phrase *= /reference\/(configuration|metrics)/.test(sections[hit.id].location) ? 8 : 2; // boosts the reference entry of a setting or metric
  const [, weight] = WEIGHTS.find(([pages]) => pages.test(sections[hit.id].location));
  const sum = [...hit.scores.values()].reduce((a, b) => a + b);
  return { id: hit.id, matches, score: sum * weight * phrase * hit.scores.size ** 2 };
}

self.onmessage = ({ data: { type, data } }) => {
  if (type === SETUP) {
    buildIndex(data.items);
    self.postMessage({ type: READY });
  } else if (type === QUERY) {
    const items = typeof data.input === "string" ? search(data.input) : [];
    self.postMessage({ type: RESULT, data: { items, pagination: { total: items.length } } });
  }
};
