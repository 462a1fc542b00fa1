// Runs the scenarios of some files in one headless browser, and prints each one's error, or "", as JSON.
// Usage: node run.mjs BROWSER PROGRAM ADDRESS FILE... < DATA.json
// A file exports `scenarios`, which share one tab, and `setUp`, which runs before the first of them.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

const [browserName, executablePath, address, ...files] = process.argv.slice(2);
const data = JSON.parse(readFileSync(0, "utf8"));
const quiet = ["--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];
const loopbackOnly = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
const loadDriver = async (name) => (await import(`../../build/play/node_modules/${name}/index.js`)).default;
const launchers = {
  chromium: async () => (await loadDriver("playwright-core")).chromium.launch({ executablePath, args: [...quiet, loopbackOnly] }),
  // This channel drives an unpatched Firefox, over WebDriver BiDi.
  firefox: async () => (await loadDriver("playwright-for-esr")).firefox.launch({ executablePath, channel: "moz-firefox", firefoxUserPrefs: { "network.dns.disabled": true } }),
};
const browser = await launchers[browserName]();
const results = {};
try {
  for (const file of files) {
    const { setUp, scenarios } = await import(`./${file}`);
    const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
    context.setDefaultTimeout(120_000);
    const errors = [];
    context.on("weberror", (error) => errors.push(error.error().message));
    context.on("request", (request) => /^https?:/.test(request.url()) && !request.url().startsWith(address) && errors.push(`external request: ${request.url()}`));
    const tools = { page: await context.newPage(), context, address, data };
    await setUp(tools);
    for (const [name, scenario] of Object.entries(scenarios)) {
      const started = performance.now();
      try {
        await scenario(tools);
        assert.deepEqual(errors.splice(0), []);
        results[name] = "";
      } catch (error) {
        results[name] = error.stack;
      }
      console.error(`${Math.round(performance.now() - started)} ms: ${name} ${results[name]}`); // shown if the run times out
    }
    await context.close();
  }
} finally {
  await browser.close();
}
console.log(JSON.stringify(results));
