// Scenarios of the playground's main page, for run.mjs.
import assert from "node:assert/strict";

const settle = (page) => page.waitForSelector("#app[aria-busy=false]");
const readTrace = (page) => page.locator("#trace li:not(.later) .name").allTextContents();
const readGroup = async (page) => (await page.innerText("#groups")).replace(/\s+/g, " ");
const readScreen = (page) => page.locator("#groups, #stage, #next, #trace").allInnerTexts();
const findEvent = (page, text) => page.locator("#next button").filter({ has: page.getByText(text, { exact: true }) });

/** Opens a position in the same tab, which keeps its Python. */
async function open(page, position) {
  await page.evaluate((hash) => {
    history.replaceState(null, "", `#${hash}`);
    dispatchEvent(new HashChangeEvent("hashchange"));
  }, position);
  await settle(page);
}

async function take(page, ...events) {
  for (const text of events) {
    await findEvent(page, text).click();
    await settle(page);
  }
}

async function search(page) {
  await page.click("#search");
  await page.locator("#verdict", { hasText: /violation|livelock/ }).waitFor();
  await settle(page);
  return page.innerText("#verdict");
}

/** Starts a search that is far from its end when this returns. */
async function startLongSearch(page) {
  await page.click("#search");
  await page.locator("#verdict", { hasText: /[1-9][\d,]* states so far/ }).waitFor();
}

/** Clicks elements in one task, so that Python cannot answer in between. */
async function clickAtOnce(page, ...selectors) {
  await page.evaluate((all) => all.forEach((selector) => document.querySelector(selector)?.click()), selectors);
  await settle(page);
}

export async function setUp({ page, address }) {
  await page.goto(address);
  await settle(page);
}

export const scenarios = {
  async "the first world has a put, a pin, a move and three kinds of fault"({ page }) {
    await take(page, "a requests: create g n1 unpinned");
    const faults = await page.locator("#fault-steps .name").allInnerTexts();
    for (const fault of ["lost on its way to directory: Create", "n1 crashes", "directory crashes"]) assert.ok(faults.includes(fault), fault);
    const states = new Set();
    while (await page.locator("#steps button").count()) {
      await page.keyboard.press("1");
      await settle(page);
      states.add((await readGroup(page)).split(" ")[2]);
    }
    assert.deepEqual([...states], ["WRITING", "LOCAL", "MIGRATING_OUT"]);
    const trace = await readTrace(page);
    for (const step of ["directory receives: Sealed", "directory receives: Pin", "directory receives: CopyDone", "a finishes and exits"]) assert.ok(trace.includes(step), step);
    assert.deepEqual(trace.filter((step) => step.includes("crash")), []);
    assert.match(await page.innerText("#steps"), /quiescent/);
    await take(page, "n2 crashes", "directory crashes");
    assert.deepEqual(await page.locator("#stage .down h3").allInnerTexts(), ["client a exited", "directory down, with this on disk", "node n2 down"]);
  },

  async "the group's epoch rises at the commit point"({ page }) {
    await open(page, "world=moved_while_read");
    assert.equal(await readGroup(page), "group g LOCAL epoch 4");
    await open(page, "world=moved_while_read&steps=0.0.0.1.1.1.1.1");
    assert.equal(await readGroup(page), "group g REMOTE epoch 11");
    assert.match(await page.innerText("#trace [aria-current]"), /state of g: MIGRATING_OUT → REMOTE\s+epoch of g: 10 → 11/);
    assert.deepEqual(await page.locator(".changed").allInnerTexts(), ["REMOTE", "epoch 11", "copy 1 of g on n1: RETIRING", "copy 2 of g on s1: AUTHORITATIVE"]);
  },

  async "clicks that overtake Python invent no step"({ page }) {
    await open(page, "world=put_pin_move");
    await clickAtOnce(page, "#steps button", "#steps button");
    assert.deepEqual(await readTrace(page), ["a requests: create g n1 unpinned"]);
    await startLongSearch(page);
    await clickAtOnce(page, "#steps button", "#steps button", "#steps button");
    assert.deepEqual(await readTrace(page), ["a requests: create g n1 unpinned", "directory receives: Create"]);
    assert.equal(await page.innerText("#verdict"), "");

    await open(page, `world=put_pin_move&steps=${Array(26).fill(0).join(".")}`);
    await clickAtOnce(page, "#steps button", "#steps button");
    assert.match(await page.innerText("#steps"), /quiescent/);
    await clickAtOnce(page, "#back");
    assert.match(page.url(), /steps=(0\.){26}0&at=26$/);
  },

  async "after any burst of clicks, the screen is what its URL opens"({ page }) {
    const buttons = ["#steps button", "#steps li:last-child button", "#steps button", "#fault-steps button", ".letter", "#back", "#forward", "#trace li:last-child button", "#search"];
    let seed = 1;
    const draw = () => buttons[(seed = (seed * 48271) % 2147483647) % buttons.length];
    await open(page, "world=put_pin_move");
    for (let burst = 0; burst < 20; burst++) {
      await clickAtOnce(page, draw(), draw(), draw());
      const screen = await readScreen(page);
      await open(page, new URL(page.url()).hash.slice(1));
      assert.equal(await page.isHidden("#problem"), true);
      assert.deepEqual(await readScreen(page), screen);
    }
    assert.ok((await readTrace(page)).length > 5);
  },

  async "a verdict ends with its state"({ page }) {
    await open(page, "world=held_group");
    await page.getByLabel("a pinned group can be evicted").check();
    await settle(page);
    await take(page, "a requests: ref g");
    assert.match(await search(page), /^No violation in all 1,660 states reachable from here/);
    await clickAtOnce(page, "#restart");
    assert.equal(await page.innerText("#verdict"), "");

    await open(page, "world=put_pin_move&steps=0");
    await startLongSearch(page);
    await clickAtOnce(page, "#back");
    assert.equal(await page.innerText("#verdict"), "");
  },

  async "input during loading follows the choice, and the page shows that it is busy"({ page }) {
    const chooseAndClick = (selector) => page.evaluate((clicked) => {
      const menu = document.getElementById("world");
      menu.value = "held_group";
      menu.dispatchEvent(new Event("change"));
      document.querySelector(clicked).click();
      for (const animation of document.getAnimations()) animation.finish();
      return getComputedStyle(document.getElementById("busy")).visibility;
    }, selector);
    for (const selector of ["#steps button", "#trace button", "#bugs input"]) {
      await open(page, "world=put_pin_move&steps=0");
      assert.equal(await chooseAndClick(selector), "visible");
      await settle(page);
      assert.match(page.url(), /#world=held_group$/);
      assert.equal(await page.isHidden("#busy"), true);
    }
    await clickAtOnce(page, "#bugs input", "#steps button");
    assert.match(page.url(), /#world=held_group&fault=evicts_ignore_pins$/);
    await clickAtOnce(page, "#bugs input[name=evicts_ignore_refs]", "#search");
    await page.locator("#violation", { hasText: "HOLD-1" }).waitFor();
  },

  async "Back returns to the trace of the previous world or bug"({ page }) {
    await open(page, "world=put_pin_move&steps=0.0");
    const trace = await readTrace(page);
    await page.selectOption("#world", "held_group");
    await settle(page);
    await take(page, "a requests: ref g");
    await clickAtOnce(page, "#bugs input");
    for (const expected of [["a requests: ref g"], trace]) {
      await page.evaluate(() => history.back());
      await page.waitForFunction((count) => document.querySelectorAll("#trace li").length === count, expected.length);
      assert.deepEqual(await readTrace(page), expected);
    }
  },

  async "a client's card tells a refused line from one that has succeeded"({ page }) {
    await open(page, "world=put_pin_move&steps=0.0.0.0.0.0.0.0.4");
    assert.deepEqual((await page.locator(".client .done").allInnerTexts()).map((text) => text.trim()), ["create g at n1 unpinned", "write g whole"]);
    assert.match(await page.innerText(".client"), /pin g\s+refused: NotSealed[^]*last response: Refused \(NotSealed\)/);
  },

  async "a step marks its new messages and what it has removed"({ page }) {
    await open(page, "world=held_group");
    await take(page, "a requests: pin g");
    assert.deepEqual(await page.locator(".letter.changed").allInnerTexts(), ["\u2709 Pin"]);
    await take(page, "directory receives: Pin", "a requests: unpin g", "directory receives: Unpin");
    assert.deepEqual(await page.locator("#stage .removed").allInnerTexts(), ["pin of a on copy 1", "\u2709 Unpin"]);
  },

  async "the refusals explain a pinned move and a directory that is down"({ page }) {
    await open(page, `world=put_pin_move&steps=${Array(10).fill(0).join(".")}`);
    assert.match(await page.textContent("#refused"), /target=n2\): [^]*A move with pinned skips this check/);
    await take(page, "directory crashes");
    assert.match(await page.innerText("#refused"), /the directory is down/);
  },

  async "a double click runs one event"({ page }) {
    await open(page, "world=put_pin_move");
    for (const detail of [1, 2]) {
      await page.locator("#steps button").first().dispatchEvent("click", { detail });
      await settle(page);
    }
    assert.equal((await readTrace(page)).length, 1);
  },

  async "Enter on a message, a fault or a search keeps the focus"({ page }) {
    const cases = [
      ["world=put_pin_move&steps=0", ".letter", "steps"],
      ["world=put_pin_move", "#fault-steps button", "steps"],
      ["world=held_group&fault=evicts_ignore_pins", "#search", "violation"],
    ];
    for (const [position, selector, next] of cases) {
      await open(page, position);
      const url = page.url();
      await page.locator(selector).first().press("Enter");
      await page.waitForFunction((before) => location.href !== before, url);
      assert.equal(await page.evaluate(() => document.activeElement.closest("[id]")?.id), next);
    }
  },

  async "a livelock names its stuck copy, also in a new tab"({ page, context }) {
    const other = await context.newPage();
    const cases = {
      "world=lost_messages&fault=orders_are_not_repeated": /record of copy 1 on n1 stays FREEING/,
      "world=lapse_forgotten&fault=unknown_copies_stay": /n1 keeps copy 1, of which the directory has no record/,
    };
    for (const [position, stuck] of Object.entries(cases)) {
      await open(page, position);
      assert.match(await search(page), /^Found a livelock/);
      assert.match(await page.innerText("#violation"), stuck);
      assert.equal(await page.locator("#trace .fatal").count(), 1);
      await other.goto(page.url());
      await other.locator("#violation", { hasText: stuck }).waitFor();
      assert.deepEqual(await readScreen(other), await readScreen(page));
      assert.equal(await other.isDisabled("#search"), true);
    }
    await other.close();
  },

  async "a violation quotes the rule that it breaks"({ page }) {
    const cases = {
      "world=held_group&fault=evicts_ignore_pins": /USE-1 requires: a pinned copy is not evicted/,
      "world=held_group&fault=evicts_ignore_refs": /HOLD-1 requires: a group with a ref is not evicted/,
      "world=put_pin_move&fault=source_goes_at_the_commit": /the former owner is FREEING, not RETIRING|copy 1 would be freed under a hold/,
    };
    for (const [position, rule] of Object.entries(cases)) {
      await open(page, position);
      await search(page);
      assert.match(await page.innerText("#violation"), rule);
    }
  },

  async "the keys work while the World menu has the focus"({ page }) {
    await page.focus("#world");
    await page.selectOption("#world", "held_group");
    await settle(page);
    for (const [key, length] of [["1", 1], ["ArrowLeft", 0], ["ArrowRight", 1]]) {
      await page.keyboard.press(key);
      await settle(page);
      assert.equal((await readTrace(page)).length, length);
      assert.equal(await page.inputValue("#world"), "held_group");
    }
  },

  async "a bad link is reported, and none of its steps is applied"({ page }) {
    const cases = {
      "world=nowhere&steps=0": "there is no world 'nowhere'",
      "world=move&fault=nothing&steps=0": "has no bug 'nothing'",
      "world=move&steps=0.99": "step 2 of the trace cannot happen",
      "world=move&steps=0.-1": "'-1' is not the number of a step",
      "world=move&steps=0&at=2": "no position 2",
    };
    for (const [position, cause] of Object.entries(cases)) {
      await open(page, position);
      assert.ok((await page.innerText("#problem")).includes(cause), cause);
      assert.deepEqual(await readTrace(page), []);
    }
  },

  async "two copies have different colors"({ page }) {
    await open(page, "world=lost_messages&steps=0.0");
    const colors = await page.locator(".directory .copy").evaluateAll((all) => all.map((each) => getComputedStyle(each).borderColor.match(/\d+/g)));
    assert.ok(Math.hypot(...colors[0].map((channel, at) => channel - colors[1][at])) > 100, String(colors));
  },

  async "a phone shows the state and epoch wherever it has scrolled"({ page }) {
    await open(page, "world=moved_while_read&steps=0.0.0.1.1.1.1.1");
    await page.setViewportSize({ width: 390, height: 800 });
    await page.click("#to-terms");
    assert.match(page.url(), /#world=moved_while_read/);
    assert.equal(await page.evaluate(() => scrollY > 800 && document.documentElement.scrollWidth <= innerWidth), true);
    const { y } = await page.locator("#groups").boundingBox();
    assert.ok(y >= 0 && y < 100, String(y));
  },

  async "a phone shows an event on its first screen, and the focused one below the bar"({ page }) {
    await page.setViewportSize({ width: 390, height: 800 });
    await open(page, "world=put_pin_move");
    const first = page.locator("#steps button").first();
    await page.evaluate(() => scrollTo(0, 0));
    const { y, height } = await first.boundingBox();
    assert.ok(y + height < 800, String(y));
    await page.locator("#fault-steps button").last().focus();
    await page.evaluate(() => scrollTo(0, 1200));
    await page.keyboard.press("Enter");
    await page.waitForSelector("#trace li");
    const bar = await page.locator("#bar").boundingBox();
    assert.ok((await first.boundingBox()).y >= bar.y + bar.height);
  },

  async "a failed download is reported"({ page, address }) {
    for (const [name, file] of [["index.html", "pyodide.asm.wasm"], ["index.html", "pyodide.mjs"], ["lock.html", "pinfold.tar.xz"]]) {
      await page.goto(`${address}without/${file}/${name}`);
      await page.locator("#problem", { hasText: file }).waitFor();
      assert.equal(await page.isHidden("#loading"), true);
    }
  },

  async "a page that is opened from a folder asks for a server"({ page }) {
    for (const name of ["index.html", "lock.html"]) {
      await page.goto(new URL(`../../docs/learn/play/${name}`, import.meta.url).href);
      assert.match(await page.innerText("#problem"), /only from a web server/);
    }
  },
};
