// Drives the playground in a browser and prints what it showed, as JSON.
// Usage: node page.mjs ADDRESS CHROMIUM [SCREENSHOT_FOLDER]
import playwright from "../../build/play/node_modules/playwright-core/index.js";

const [address, chromium, folder] = process.argv.slice(2);
const quiet = ["--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];
const browser = await playwright.chromium.launch({ executablePath: chromium, args: quiet });
const said = { errors: [], clicks: [] };
try {
  const page = await browser.newPage({ viewport: { width: 1100, height: 800 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(240_000);
  page.on("pageerror", (error) => said.errors.push(error.message));
  page.on("request", (request) => request.url().startsWith(address) || said.errors.push(`asks ${request.url()}`));
  const story = () => page.locator("#story li:not(.later)").allInnerTexts();
  const told = (count) => page.waitForFunction((wanted) => document.querySelectorAll("#story li:not(.later)").length === wanted, count);
  const shot = (name) => folder && page.locator("main").screenshot({ path: `${folder}/${name}.png` });

  await page.goto(address);
  await page.waitForFunction(() => document.body.dataset.ready);
  said.ready_ms = Number(await page.evaluate(() => document.body.dataset.ready));
  for (let count = 1; count <= 5; count++) {
    await page.locator("#steps button").first().click();
    await told(count);
    said.clicks.push(Number(await page.evaluate(() => document.body.dataset.ms)));
  }
  said.story = await story();
  await page.click("#back");
  await told(4);
  await page.keyboard.press("ArrowRight");
  await told(5);
  said.address = page.url();
  await page.goto("about:blank");
  await page.goto(said.address);
  await told(5);
  said.again = await story();

  await page.locator("#faults input").first().check();
  await told(0);
  await page.click("#disaster");
  await page.waitForSelector("#broken:not([hidden])");
  said.broken = await page.innerText("#broken");
  said.verdict = await page.innerText("#verdict");
  said.way = await story();
  await shot("playground");
  await page.setViewportSize({ width: 390, height: 800 });
  said.too_wide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  await shot("phone");

  await page.goto(`${address}lock.html`);
  const check = async () => {
    await page.click("#check");
    await page.waitForFunction(() => document.getElementById("result").textContent !== "Checking.");
    return page.innerText("#result");
  };
  said.lock = [await check()];
  const source = await page.inputValue("#source");
  for (const fix of [" and self.tokens[client] >= max(self.written, default=0)", " and"]) {
    await page.fill("#source", source.replace("return client in self.tokens", `$&${fix}`));
    said.lock.push(await check());
  }
} finally {
  await browser.close();
}
console.log(JSON.stringify(said));
