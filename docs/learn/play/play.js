// The main page. A position is a world, a bug, a trace, and the number `at` of its steps that are applied. The URL holds it.
// Everything on the screen is drawn from Python's description of one position, and each button acts on the position that drew it.
// So a click that comes while Python works cannot mix two states.
import { ClusterView, markChanges } from "./cluster.js";
import { $, fill, formatCount, make, renderCode, showProblem } from "./dom.js";
import { Python } from "./python.js";
import { describeSearch, renderViolation } from "./verdicts.js";

const NUMBER_KEYS = 9;
const python = new Python("page");
const { worlds, glossary } = await python.call("list_worlds");
const startOf = (world, bug = "") => ({ world, bug, steps: [], at: 0 });
const findWorld = (name) => worlds.find((world) => world.name === name);

const isSameChoice = (one, other) => one.world === other.world && one.bug === other.bug;

let shown = null; // the position on the screen
let wanted = null; // the position that was requested last
let isUsingKeyboard = false; // whether Enter or Space has pressed the last button: only then may the page move
let search = null; // the AbortController of the running search

/** Shows a position, unless another is requested meanwhile. `notes` are the `verdict` and `problem` that belong to it. */
async function go(position, notes = {}) {
  stopSearch();
  wanted = position;
  $("app").ariaBusy = true;
  try {
    const page = await python.call("describe_position", [position.world, position.bug, position.steps, position.at]);
    if (wanted !== position) return;
    render(position, page);
    // Another world or bug gets an entry of its own, so that the browser's Back returns to the trace. A link already has one.
    const isNewEntry = shown && !isSameChoice(shown, position) && location.hash === formatUrl(shown);
    history[isNewEntry ? "pushState" : "replaceState"](null, "", formatUrl(position));
    shown = position;
    $("verdict").textContent = notes.verdict ?? "";
    showProblem(notes.problem ?? "");
  } catch (error) {
    if (wanted !== position) return;
    const cause = error.message.trim().split("\n").pop();
    if (error.name === "BadPosition") return go(startOf(worlds[0].name), { problem: describeBadLink(cause.replace(/^.*?: /, "")) });
    wanted = shown;
    showProblem(`The playground failed: ${cause}`);
  }
  $("loading").hidden = true;
  $("app").ariaBusy = false;
}

/** Goes to a position that a control on the screen leads to, unless another world or bug is loading: that would undo the choice. */
function goWithin(position) {
  if (isSameChoice(position, wanted)) go(position);
}

const describeBadLink = (cause) => `This link cannot be opened: ${cause}. The start of the first world is shown instead.`;

function formatUrl({ world, bug, steps, at }) {
  const params = new URLSearchParams({ world });
  if (bug) params.set("fault", bug);
  if (steps.length) params.set("steps", steps.join("."));
  if (at < steps.length) params.set("at", at);
  return `#${params}`;
}

function openUrl() {
  const params = new URLSearchParams(location.hash.slice(1));
  const steps = params.get("steps") ? params.get("steps").split(".") : [];
  const at = params.get("at") ?? String(steps.length);
  const notNumber = [...steps, at].find((text) => !/^\d{1,6}$/.test(text));
  if (notNumber !== undefined) return go(startOf(worlds[0].name), { problem: describeBadLink(`'${notNumber}' is not the number of a step`) });
  return go({ world: params.get("world") ?? worlds[0].name, bug: params.get("fault") ?? "", steps: steps.map(Number), at: Number(at) });
}

/** Returns the position after further steps, which replace those that "forward" would have applied. */
function extend(position, ...more) {
  const steps = [...position.steps.slice(0, position.at), ...more];
  return { ...position, steps, at: steps.length };
}

function moveBy(distance) {
  const at = wanted.at + distance;
  if (at >= 0 && at <= wanted.steps.length) go({ ...wanted, at });
}

async function startSearch() {
  const position = wanted; // it may still be loading
  const { signal } = (search = new AbortController());
  const onProgress = (count) => signal.aborted || ($("verdict").textContent = `Exploring every order of events: ${formatCount(count, "state")} so far.`);
  $("search").textContent = "Stop the search";
  onProgress(0);
  try {
    const searches = await python.call("find_counterexample", [position.world, position.bug, extend(position).steps], { onProgress, signal });
    if (signal.aborted) return;
    const found = searches.at(-1);
    await go(found.what ? extend(position, ...found.steps) : position, { verdict: describeSearch(searches, Boolean(position.bug)) });
    $("violation").scrollIntoView({ block: "nearest" }); // on a phone, it is above the button
  } catch (error) {
    if (signal.aborted) return;
    stopSearch();
    showProblem(`The search failed: ${error.message.trim().split("\n").pop()}`);
  }
}

function stopSearch() {
  search?.abort();
  search = null;
  $("search").textContent = "Search for a counterexample";
  $("verdict").textContent = "";
}

function render(position, page) {
  const world = findWorld(position.world);
  // The second click of a double click would run the event that has moved under the pointer.
  const take = (index) => (click) => click.detail === 2 || goWithin(extend(position, index));
  const focused = document.activeElement;
  const wasInTrace = Boolean(focused.closest("#trace"));
  $("app").hidden = false;
  renderChoices(world, position.bug);
  renderCluster(world, page, take);
  renderEvents(world, page, take);
  renderTrace(position, page);
  renderRefusals(page);
  renderGlossary({ ...glossary, "The clients' scripts": world.verbs, "Messages, I/O and refusals on this page": page.names });
  $("search").disabled = Boolean(page.violation);
  if (!focused.isConnected || focused.disabled) restoreFocus(wasInTrace, focused.id === "search");
}

/** Focuses the likely next control. Without that, the keyboard would be back at the top of the page. */
function restoreFocus(wasInTrace, hasSearched) {
  const violation = "#violation:not([hidden])";
  const selectors = [wasInTrace && "#trace [aria-current] button", hasSearched && violation, "#steps button", violation, "#back"];
  const next = selectors.map((selector) => selector && document.querySelector(selector)).find(Boolean);
  next.focus({ preventScroll: true });
  if (isUsingKeyboard) next.scrollIntoView({ block: "nearest" });
}

function renderChoices(world, chosenBug) {
  if (world.name !== shown?.world) {
    const choose = ({ target }) => world.name === wanted.world && go(startOf(world.name, target.checked ? target.name : ""));
    fill($("bugs"), Object.entries(world.bugs).map(([name, what]) => make("label", {}, make("input", { type: "checkbox", name, onchange: choose }), ` ${what}`)));
  }
  for (const box of $("bugs").querySelectorAll("input")) box.checked = box.name === chosenBug;
  $("world").value = world.name;
  $("about").textContent = world.about;
}

function renderCluster(world, page, take) {
  const meanings = Object.assign(Object.create(null), world.verbs, ...Object.values(glossary), page.names);
  const findDelivery = (message) => {
    const index = page.next.findIndex((step) => step.message === message && !step.fault);
    return index < 0 ? undefined : take(index);
  };
  const before = new ClusterView(world, page.before, meanings);
  const now = new ClusterView(world, page.cluster, meanings, findDelivery);
  fill($("groups"), markChanges(before.renderGroups(), now.renderGroups()));
  fill($("stage"), markChanges(before.renderProcesses(), now.renderProcesses()));
}

function renderEvents(world, page, take) {
  const events = page.next.map((step, index) => ({ ...step, onclick: take(index) }));
  const explained = new Set(); // an explanation is shown at its first event only
  const renderButton = ({ text, about, onclick }, key) => {
    const explanation = !explained.has(about) && make("small", {}, renderCode(about));
    explained.add(about);
    return make("li", {}, make("button", { onclick }, key, make("span", {}, make("span", { class: "name" }, text), explanation)));
  };
  const normal = events.filter((step) => !step.fault).map((step, at) => renderButton(step, at < NUMBER_KEYS && make("kbd", {}, String(at + 1))));
  const quiescent = page.is_quiescent && make("li", { class: "hint" }, "The cluster is quiescent: all clients have exited, and no work is left.");
  fill($("steps"), quiescent, normal);
  fill($("fault-steps"), events.filter((step) => step.fault).map((step) => renderButton(step)));
  const budgets = Object.entries(world.faults).map(([fault, name]) => `${name} (${page.cluster.budgets[fault]})`);
  $("budgets").textContent = budgets.length ? `Still allowed: ${budgets.join(", ")}.` : `This world has none. The world "${nameWorld(worlds[0])}" has lost messages and crashes.`;
  $("faults").hidden = Boolean(page.violation?.last); // the trace ends here
  $("violation").hidden = !page.violation;
  fill($("violation"), page.violation && renderViolation(page.violation));
}

function renderTrace(position, { trace, fatal_step }) {
  const items = trace.map((step, index) => {
    const at = index + 1;
    const effects = [
      ...step.changes,
      ...step.sent.map((message) => `\u2709 ${message.kind} to ${message.to}`),
      ...step.answers.map((answer) => `${answer.to} receives: ${answer.kind}${answer.reason && ` (${answer.reason})`}`),
    ];
    const attributes = { class: `${at > position.at ? "later" : ""} ${step.fault ? "fault" : ""}`, "aria-current": at === position.at && "step" };
    const nothing = step.message < 0 ? "no visible change" : "no visible change, except that the message is gone";
    const lines = (effects.length ? effects : [nothing]).map((effect) => make("small", {}, effect));
    const fatal = at === fatal_step && make("small", { class: "fatal" }, "After this step, no recovery is possible.");
    return make("li", attributes, make("button", { onclick: () => goWithin({ ...position, at }) }, `${at}. `, make("span", { class: "name" }, step.text), lines, fatal));
  });
  fill($("trace"), items);
  // Scroll only the list: `scrollIntoView` would also move the page.
  const current = items[position.at - 1];
  $("trace").scrollTop = current ? current.offsetTop + current.offsetHeight - $("trace").clientHeight * 0.8 : 0;
  $("back").disabled = $("restart").disabled = position.at === 0;
  $("forward").disabled = position.at === trace.length;
}

function renderRefusals({ refused, cluster }) {
  const isUp = cluster.directory.up;
  const items = refused.map(({ ask, reason, why, check }) =>
    make("li", {}, make("b", {}, ask), ": ", renderCode(why), make("small", {}, `refusal ${reason}, precondition `, make("code", {}, check))));
  $("refused").hidden = isUp && !items.length;
  $("refused").firstElementChild.textContent = `Requests that would be refused now (${isUp ? items.length : "the directory is down"})`;
  fill($("refused").lastElementChild, isUp ? items : make("li", {}, "Every request waits until the directory has restarted."));
}

function renderGlossary(sections) {
  const renderEntry = ([word, meaning]) => make("div", {}, make("dt", {}, word), " ", make("dd", {}, renderCode(meaning)));
  fill($("glossary"), Object.entries(sections).map(([title, terms]) => [make("h3", {}, title), make("dl", {}, Object.entries(terms).map(renderEntry))]));
}

function onKey(event) {
  isUsingKeyboard = event.key === "Enter" || event.key === " ";
  if (event.ctrlKey || event.altKey || event.metaKey || !shown) return;
  if (event.key === "ArrowLeft") moveBy(-1);
  else if (event.key === "ArrowRight") moveBy(1);
  else if (/^[1-9]$/.test(event.key)) $("steps").querySelectorAll("button")[event.key - 1]?.click();
  else return;
  event.preventDefault(); // the World menu would act on these keys too
}

const nameWorld = (world) => world.name.replaceAll("_", " ");
fill($("world"), worlds.map((world) => make("option", { value: world.name }, nameWorld(world))));
$("world").onchange = () => go(startOf($("world").value));
$("back").onclick = () => moveBy(-1);
$("forward").onclick = () => moveBy(1);
$("restart").onclick = () => go({ ...wanted, at: 0 });
$("search").onclick = () => (search ? stopSearch() : startSearch());
$("to-terms").onclick = (event) => {
  event.preventDefault(); // the URL's fragment holds the position
  $("terms").scrollIntoView();
};
addEventListener("hashchange", openUrl);
addEventListener("keydown", onKey);
addEventListener("pointerdown", () => (isUsingKeyboard = false));
await openUrl();
