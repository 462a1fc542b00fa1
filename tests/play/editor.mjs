// Scenarios of the playground's editor, for run.mjs. `data` maps a name to a program, and to what `pinfold check` prints for it.
import assert from "node:assert/strict";

const readLines = (page) => page.locator(".cm-line").allTextContents();
const readOutcome = (page) => page.getAttribute("#status", "data-outcome");
const waitForEditor = (page) => page.waitForSelector("#share:enabled");

async function type(page, code) {
  await page.click(".cm-content");
  await page.keyboard.press("ControlOrMeta+a");
  await page.locator(".cm-content").evaluate((editor, text) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData("text/plain", text);
    // Firefox drops the data of a `ClipboardEvent` that a script creates.
    editor.dispatchEvent(Object.assign(new Event("paste", { bubbles: true }), { clipboardData }));
  }, code);
}

async function check(page, code) {
  if (code) await type(page, code);
  await page.click("#check");
  await page.waitForSelector("#result");
  return page.textContent("#result");
}

async function compareWithCommand(page, { code, name, stdout, stderr }) {
  const result = await check(page, code);
  const printed = await page.textContent("#stdout");
  const warned = await page.textContent("#stderr");
  const [command, ...lines] = result.split("\n");
  assert.equal(command, `$ pinfold check lock.py:${name}`);
  const text = `${lines.join("\n")}\n`;
  const isError = (await readOutcome(page)) === "ERROR";
  assert.deepEqual([printed + (isError ? "" : text), warned + (isError ? text : "")], [stdout, stderr]);
  assert.equal(await page.isVisible("#stderr"), Boolean(warned));
  assert.equal(await page.isVisible("#stdout"), Boolean(printed));
}

export async function setUp({ page, address }) {
  await page.goto(`${address}lock.html`);
  await waitForEditor(page);
}

export const scenarios = {
  async "the lock fails, and an edit removes that verdict"({ page }) {
    assert.match(await check(page), /  5  a writes: tokens=\{\}, written=\[2, 1\]\nSAFETY: no_stale_write/);
    await page.getByText("return client in self.tokens").click();
    await page.keyboard.press("End");
    await page.keyboard.insertText(" and self.tokens[client] >= max(self.written, default=0)");
    await page.waitForSelector("#result", { state: "hidden" });
    assert.equal(await readOutcome(page), "");
    assert.match(await check(page), /FINE: no violation in all/);
  },

  async "the verdict and the line numbers are above the fold"({ page }) {
    for (const width of [390, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      const { y, height } = await page.locator("#result").boundingBox();
      assert.ok(y > 0 && y + height < 800, `${width}: ${y}`);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), true);
      assert.equal(await page.locator(".cm-lineNumbers").getByText("21", { exact: true }).isVisible(), true);
    }
  },

  async "a machine is found beside a variable named initial"({ page, data }) {
    await compareWithCommand(page, data.machine_beside_initial);
  },

  async "warnings and printed text are shown"({ page, data }) {
    await compareWithCommand(page, data.warning);
    assert.equal(await page.textContent("#stderr"), "careful\n");
    assert.equal(await page.textContent("#stdout"), "loaded\n");
  },

  async "a property that would be skipped is an error"({ page, data }) {
    for (const { code } of [data.unused_goal, data.misspelled_options, data.property_under_main]) {
      await check(page, code);
      assert.equal(await readOutcome(page), "ERROR");
    }
  },

  async "the failed property is in view above a long transcript"({ page }) {
    await check(page, 'initial = 0\ndef successors(s): yield "step", s + 1\ndef is_small(s): return s < 200\ninvariants = [is_small]\n');
    assert.equal(await page.innerText("#what"), "is_small: returned False");
    assert.ok((await page.locator("#what").boundingBox()).y < 400);
  },

  async "states that nest without end are explained"({ page }) {
    const steps = ["(s,)", "Box(s)"];
    for (const step of steps) {
      const code = `class Box:\n    def __init__(self, s): self.s = s\ninitial = 0\ndef successors(s): yield "wrap", ${step}\ninvariants = [lambda s: True]\n`;
      assert.match(await check(page, code), /nested too deeply/, step);
    }
  },

  async "logging prints in every check"({ page }) {
    for (const word of ["first", "second"]) {
      await check(page, `import logging\nlogging.basicConfig(level=logging.INFO)\nlogging.info("${word}")`);
      assert.equal(await page.textContent("#stderr"), `INFO:root:${word}\n`);
    }
  },

  async "verdicts and errors equal those of the command line"({ page, data }) {
    for (const program of Object.values(data)) await compareWithCommand(page, program);
  },

  async "an error at load has its line, its type and its whole text"({ page }) {
    const raised = await check(page, 'def load():\n    raise ValueError("first\\nsecond")\n\nload()\n');
    assert.match(raised, /File "lock.py", line 2, in load\n.*\nValueError: first\nsecond$/);
    assert.match(await check(page, "a = 1\nb = (\n"), /File "lock.py", line 2\n[^]*SyntaxError/);
  },

  async "an endless loop shows progress, and can be stopped"({ page, data }) {
    await type(page, 'initial = 0\ninvariants = [lambda s: True]\ndef successors(s):\n    print("looping")\n    while s < 3: pass\n    yield "step", s\n');
    await page.click("#check");
    await page.locator("#stdout", { hasText: "looping" }).waitFor();
    await page.locator("#status", { hasText: /^Checking: 1 state after \d+ s/ }).waitFor();
    await page.click("#stop");
    assert.equal(await page.innerText("#status"), "Stopped after 1 state, without a verdict.");
    await compareWithCommand(page, data.warning);
  },

  async "an edit during a check discards that check"({ page }) {
    await type(page, "while True: pass");
    await page.click("#check");
    await page.locator("#status", { hasText: "Checking" }).waitFor();
    await type(page, "# edited");
    assert.equal(await page.isDisabled("#stop"), true);
    assert.match(await page.innerText("#status"), /^Press Check/);
  },

  async "an edit survives a reload, and reaches a second tab"({ page, context }) {
    await type(page, "# my work");
    await page.reload();
    await waitForEditor(page);
    await page.click(".cm-content");
    await page.keyboard.press("ControlOrMeta+z"); // there is nothing to undo
    assert.deepEqual(await readLines(page), ["# my work"]);
    const other = await context.newPage();
    await other.goto(page.url());
    await type(other, "# more work");
    await page.locator(".cm-line", { hasText: "# more work" }).waitFor();
    await other.close();
  },

  async "each lesson has its own program and draft"({ page, context, address }) {
    await type(page, "# my lock");
    const other = await context.newPage();
    await other.goto(`${address}lock.html#draft=commit`);
    await other.locator(".cm-line", { hasText: "def can_vote" }).waitFor();
    await type(other, "# my commit");
    await other.close();
    await page.reload();
    await waitForEditor(page);
    assert.deepEqual(await readLines(page), ["# my lock"]);
  },

  async "shared code runs only when asked, and keeps the reader's own"({ page }) {
    await type(page, 'print("shared ✓")');
    await page.click("#share");
    await page.waitForSelector("#link");
    await page.locator("#copied", { hasText: /The link is copied|Copy this link/ }).waitFor();
    const link = await page.inputValue("#link");
    await type(page, "# my work");

    await page.goto(link);
    await page.waitForSelector("#shared");
    await page.waitForSelector("#loading", { state: "hidden" });
    assert.deepEqual(await readLines(page), ['print("shared ✓")']);
    assert.match(await page.innerText("#report"), /^Press Check[^\n]*\s*$/);
    await check(page);
    assert.equal(await page.textContent("#stdout"), "shared ✓\n");
    await type(page, "# their work, edited");
    await page.reload();
    await page.waitForSelector("#edited");
    assert.deepEqual(await readLines(page), ["# their work, edited"]);

    await page.goto(link.slice(0, -6));
    await page.locator("#problem", { hasText: "damaged or incomplete" }).waitFor();
    await waitForEditor(page);
    assert.deepEqual(await readLines(page), ["# my work"]);
    page.once("dialog", (dialog) => dialog.accept());
    await page.click("#reset");
    assert.match((await readLines(page))[0], /A lease lock/);
  },
};
