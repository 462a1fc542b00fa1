// Scenarios of the built site, for run.mjs. `data` maps a page to the number of its diagrams.
import assert from "node:assert/strict";

const LABEL_PX_MIN = 12;
const CONTRAST_MIN = { label: 4.5, line: 3 }; // those of WCAG
const FOLDER = new URL("../../build/site/", import.meta.url).href;

async function findFirstHit(page, query) {
  await page.fill("input[role=combobox]", "");
  await page.waitForSelector("a[role=option]", { state: "detached" });
  await page.fill("input[role=combobox]", query);
  return page.locator("a[role=option]").first().evaluate((link) => link.hash);
}

/** Runs in the page. Returns the contrast of each label and line of a diagram with what is drawn behind it. */
function measureContrasts(svg) {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  const findLuminance = (...layers) => {
    for (const color of ["white", ...layers]) {
      canvas.fillStyle = color;
      canvas.fillRect(0, 0, 1, 1);
    }
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => byte / 255).map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  const compare = (color, behind) => {
    const both = [findLuminance(...behind, color), findLuminance(...behind)];
    return Math.max(...both) / Math.min(...both);
  };
  const paper = getComputedStyle(document.body).backgroundColor;
  const boxes = [...svg.querySelectorAll("rect")].filter((box) => getComputedStyle(box).fill !== "none");
  const labels = [...svg.querySelectorAll("text")].map((text) => {
    const { x, y, width, height } = text.getBoundingClientRect();
    const covers = ({ left, right, top, bottom }) => left < x + width / 2 && x + width / 2 < right && top < y + height / 2 && y + height / 2 < bottom;
    const behind = boxes.filter((box) => covers(box.getBoundingClientRect())).map((box) => getComputedStyle(box).fill);
    return { kind: "label", what: text.textContent, contrast: compare(getComputedStyle(text).fill, [paper, ...behind]) };
  });
  const lines = [...svg.querySelectorAll("line, path, polyline, polygon")].map((line) => {
    const { stroke, fill } = getComputedStyle(line);
    return { kind: "line", what: line.outerHTML.slice(0, 80), contrast: compare(stroke === "none" ? fill : stroke, [paper]) };
  });
  return [...labels, ...lines];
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
  async "each diagram fits its column, and is readable in both themes"({ page, address, data }) {
    for (const [name, count] of Object.entries(data)) {
      await page.goto(`${address}${name}.html`);
      // The theme replaces a diagram's source with a div once Mermaid has drawn it.
      await page.waitForFunction(() => !/sequenceDiagram|stateDiagram/.test(document.querySelector("article").textContent));
      const sizes = await page.locator("div.mermaid svg").evaluateAll((all) =>
        all.map((svg) => (parseFloat(getComputedStyle(svg).fontSize) * svg.getBoundingClientRect().width) / svg.viewBox.baseVal.width));
      assert.equal(sizes.length, count, name);
      assert.ok(sizes.every((size) => size >= LABEL_PX_MIN), `${name}: ${sizes}`);
      const overflows = await page.locator("div.mermaid").evaluateAll((all) => all.map((each) => each.scrollWidth - each.clientWidth));
      assert.deepEqual(overflows, Array(count).fill(0), name);
      for (const theme of ["default", "slate"]) {
        await page.evaluate((scheme) => document.body.setAttribute("data-md-color-scheme", scheme), theme);
        for (const diagram of await page.locator("div.mermaid svg").all()) {
          const parts = await diagram.evaluate(measureContrasts);
          assert.deepEqual(new Set(parts.map(({ kind }) => kind)), new Set(["label", "line"]), name);
          assert.deepEqual(parts.filter(({ kind, contrast }) => !(contrast >= CONTRAST_MIN[kind])), [], `${name} in the theme ${theme}`);
        }
      }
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

  async "a found page highlights only whole words"({ page, address }) {
    await page.goto(`${address}docs/client.html?h=pin`);
    await page.waitForSelector("mark[data-md-highlight]");
    const words = await page.locator("mark[data-md-highlight]").evaluateAll((all) => all.map((mark) => {
      mark.parentNode.normalize();
      return `${mark.previousSibling?.data?.match(/[a-z]*$/i) ?? ""}${mark.textContent}${mark.nextSibling?.data?.match(/^[a-z]*/i) ?? ""}`.toLowerCase();
    }));
    assert.ok(words.includes("pin") && words.includes("pins"));
    assert.deepEqual(words.filter((word) => !/^pin(s|ned|ning)?$/.test(word)), []);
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
