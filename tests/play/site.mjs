// Opens the built site in a browser and prints what rendered, as JSON: node site.mjs ADDRESS CHROMIUM PAGE...
import playwright from "../../build/play/node_modules/playwright-core/index.js";

const [address, chromium, ...pages] = process.argv.slice(2);
const quiet = ["--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];
const browser = await playwright.chromium.launch({ executablePath: chromium, args: quiet });
const seen = { errors: [], diagrams: {} };
try {
  const page = await browser.newPage();
  page.setDefaultTimeout(90_000);
  page.on("pageerror", (error) => seen.errors.push(error.message));
  await page.route((url) => !url.href.startsWith(address), (route) => {
    seen.errors.push(`external request: ${route.request().url()}`);
    return route.abort();
  });
  for (const name of pages) {
    await page.goto(`${address}${name}.html`);
    // The theme replaces a diagram's source with a div once Mermaid has drawn it.
    await page.waitForFunction(() => !/sequenceDiagram|stateDiagram/.test(document.querySelector("article").textContent));
    seen.diagrams[name] = await page.locator("div.mermaid").count();
  }
  await page.goto(`${address}docs/learn/3_holds.html`);
  await page.click("article summary");
  seen.answer = await page.innerText("article details");
  await page.click(".md-search__button");
  seen.search = {};
  for (const query of ["how do I rotate keys", "k8s", "replication", "sytemd"]) {
    await page.fill("input[role=combobox]", "");
    await page.waitForSelector("a[role=option]", { state: "detached" });
    await page.fill("input[role=combobox]", query);
    seen.search[query] = await page.locator("a[role=option]").first().evaluate((link) => link.hash);
  }
} finally {
  await browser.close();
}
console.log(JSON.stringify(seen));
