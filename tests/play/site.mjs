// Scenarios of the built site, for run.mjs. `data` maps a page to the number of its diagrams.
import assert from "node:assert/strict";

const LABEL_PX_MIN = 12;
const FOLDER = new URL("../../build/site/", import.meta.url).href;

async function findFirstHit(page, query) {
  await page.fill("input[role=combobox]", "");
  await page.waitForSelector("a[role=option]", { state: "detached" });
  await page.fill("input[role=combobox]", query);
  return page.locator("a[role=option]").first().evaluate((link) => link.hash);
}

export async function setUp({ context }) {
  // The theme draws each diagram in a closed shadow root, in which nothing could be measured.
  await context.addInitScript(() => {
    const attach = Element.prototype.attachShadow;
    Element.prototype.attachShadow = function (options) {
      return attach.call(this, { ...options, mode: "open" });
    };
  });
}

export const scenarios = {
  async "each diagram is drawn with readable labels"({ page, address, data }) {
    for (const [name, count] of Object.entries(data)) {
      await page.goto(`${address}${name}.html`);
      // The theme replaces a diagram's source with a div once Mermaid has drawn it.
      await page.waitForFunction(() => !/sequenceDiagram|stateDiagram/.test(document.querySelector("article").textContent));
      const sizes = await page.locator("div.mermaid svg").evaluateAll((all) =>
        all.map((svg) => (parseFloat(getComputedStyle(svg).fontSize) * svg.getBoundingClientRect().width) / svg.viewBox.baseVal.width));
      assert.equal(sizes.length, count, name);
      assert.ok(sizes.every((size) => size >= LABEL_PX_MIN), `${name}: ${sizes}`);
    }
  },

  async "a lesson's answer is rendered"({ page, address }) {
    await page.goto(`${address}docs/learn/3_holds.html`);
    await page.click("article summary");
    const answer = await page.innerText("article details");
    assert.match(answer, /deferred/);
    assert.doesNotMatch(answer, /[`*]/);
  },

  async "the search finds the guides"({ page, address }) {
    await page.goto(`${address}docs/install.html`);
    await page.click(".md-search__button");
    const hits = { "how do I rotate keys": "#rotate-a-key", k8s: "#kubernetes", replication: "#replication-and-migration", sytemd: "#systemd" };
    for (const [query, anchor] of Object.entries(hits)) assert.equal(await findFirstHit(page, query), anchor);
  },

  async "the search works in a folder"({ page }) {
    await page.goto(`${FOLDER}docs/install.html`);
    await page.click(".md-search__button");
    assert.equal(await findFirstHit(page, "k8s"), "#kubernetes");
  },

  async "the theme follows the system's after the first visit"({ page, address }) {
    for (const [colorScheme, theme] of [["light", "default"], ["dark", "slate"], ["light", "default"]]) {
      await page.emulateMedia({ colorScheme });
      await page.goto(`${address}docs/install.html`);
      assert.equal(await page.getAttribute("body", "data-md-color-scheme"), theme);
    }
  },

  async "the README and the course link to the playground, which links back"({ page, address }) {
    for (const [name, text] of [["index", "playground"], ["docs/learn/index", "playground"], ["docs/learn/8_lock", "in the playground"]]) {
      await page.goto(`${address}${name}.html`);
      await page.locator("article").getByRole("link", { name: text, exact: true }).first().click();
      await page.waitForURL(/\/play\/(index|lock)\.html/);
      for (const link of await page.locator("header a").evaluateAll((all) => all.map((each) => each.href)))
        assert.equal((await page.request.get(link)).status(), 200, link);
      assert.equal((await page.request.head(new URL("files/codemirror.js", page.url()).href)).status(), 200);
      await page.getByRole("link", { name: "Course" }).click();
      await page.waitForURL(`${address}docs/learn/index.html`);
    }
  },
};
