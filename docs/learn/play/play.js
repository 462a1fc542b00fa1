// The playground's UI. The URL holds the whole state: a world, an optional injected bug and a trace. `refresh` draws that state.
const $ = (id) => document.getElementById(id);
const position = { world: "", fault: "", steps: [], at: 0 }; // the first `at` steps are applied; "forward" redoes the others
const trace = []; // the description of each step, for the trace panel
let worlds = [], view = null, refreshCount = 0, playbackTimer = 0;

const worker = new Worker("worker.js", { type: "module" });
const pendingCalls = new Map();
worker.onmessage = ({ data: { number, answer, error } }) => {
  const { resolve, reject } = pendingCalls.get(number);
  pendingCalls.delete(number);
  error === undefined ? resolve(answer) : reject(new Error(error));
};
worker.onerror = () => ($("stage").textContent = "Python could not be loaded. Run `make play` and serve this folder over HTTP.");
let callCount = 0;
const callPython = (name, steps = []) =>
  new Promise((resolve, reject) => {
    pendingCalls.set(++callCount, { resolve, reject });
    worker.postMessage({ number: callCount, name, world: position.world, fault: position.fault, steps });
  });

function makeElement(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes))
    name.startsWith("on") ? element.addEventListener(name.slice(2), value) : value !== false && element.setAttribute(name, value);
  element.append(...children.filter((each) => each !== null));
  return element;
}

// The page shows the lessons' names of states and roles, and explains a state in its tooltip.
const STATES = {
  WRITING: "being written", LOCAL: "readable on a node", MIGRATING_OUT: "on a node, being copied elsewhere", REMOTE: "in a shared store",
  MIGRATING_IN: "in a shared store, being copied to a node", EVICTING: "being deleted", EVICTED: "without data",
};

// A copy's color and number both show the epoch in which it was created.
const epochOf = (copy) => Number(copy.split(".")[1]);
function renderCopy(copy, label, holds = []) {
  const epoch = epochOf(copy);
  const pins = holds.map((hold) => makeElement("span", { class: "pin", title: "a pin" }, `pinned by ${hold.client || "a client"}`));
  return makeElement("span", { class: "copy", style: `--hue: ${(epoch * 67) % 360}`, title: copy }, makeElement("b", {}, `epoch ${epoch}`), ` ${label}`, ...pins);
}

function renderMessages(to) {
  const found = view.network.map((message, at) => ({ ...message, at })).filter((message) => message.to === to);
  return found.map((message) => {
    const step = view.next.findIndex((each) => each.message === message.at && !each.fault);
    return makeElement("button", { class: "letter", title: message.about, disabled: step < 0 && "", onclick: () => takeStep(step) }, `\u2709 ${message.kind}`);
  });
}

const renderProcess = (kind, name, up, ...children) =>
  makeElement("article", { class: `party ${kind}${up ? "" : " down"}` }, makeElement("h3", {}, makeElement("small", {}, `${kind} `), name, up ? "" : " (down)"), ...children);

// Replaces copy and hold IDs in a text with the labels that the diagram uses.
const shortenIds = (text) => text.replace(/\bc\d+\.(\d+)\.\d+/g, "the copy of epoch $1").replace(/\bh\d+\.\d+\.\d+/g, "a hold");

// Renders the backticked names in the state machines' docstrings as code.
const renderCodeSpans = (text) => text.split("`").map((part, at) => (at % 2 ? makeElement("code", {}, part) : part));

function renderDirectory() {
  const { groups, holds, up } = view.directory;
  const held = Object.values(holds);
  const records = Object.entries(groups).map(([name, group]) => {
    const copies = Object.entries(group.copies).map(([copy, each]) => {
      const pins = held.filter((hold) => hold.copy === copy);
      return makeElement("li", {}, renderCopy(copy, `${each.at}: ${each.role}${each.absent ? ", absent" : ""}`, pins));
    });
    const refs = held.filter((hold) => hold.kind === "REF" && hold.group === name).map((hold) => ` Ref of ${hold.client}.`);
    const state = makeElement("code", { title: STATES[group.state] }, group.state);
    const label = `${group.leaving ? ", with eviction deferred" : ""}.${refs.join("")}`;
    return makeElement("div", { class: "record" }, makeElement("strong", {}, `group ${name}`), " is ", state, label, makeElement("ul", {}, ...copies));
  });
  return renderProcess("directory", "", up, makeElement("p", { class: "hint" }, "metadata server"), ...records, ...renderMessages("directory"));
}

function renderNode([name, node]) {
  const copies = Object.entries(node.copies).map(([copy, condition]) => renderCopy(copy, condition === "VERIFIED" ? "verified" : condition.toLowerCase()));
  const guards = Object.values(node.guards).map((guard) => makeElement("p", { class: "busy" }, `${guard.owner.split(":").pop()} is reading`));
  const operations = node.works.map((operation) => makeElement("p", { class: "busy" }, `I/O: ${operation.split(" ")[0]}`));
  return renderProcess("node", name, node.up, ...(copies.length ? copies : [makeElement("p", { class: "hint" }, "empty")]), ...guards, ...operations, ...renderMessages(name));
}

function renderClient([name, client]) {
  const script = worlds.find((world) => world.name === position.world).clients[name];
  const lines = script.map((line, at) => makeElement("li", { class: at < client.line ? "done" : "" }, line.replace("|", "or")));
  return renderProcess("client", name, client.alive, makeElement("ol", {}, ...lines), client.waits ? makeElement("p", { class: "busy" }, "awaiting a response") : null, ...renderMessages(name));
}

function renderStore(name) {
  const objects = view.stores.filter((object) => object.startsWith(`${name} `)).map((object) => renderCopy(object.split(" ")[1], "verified"));
  return renderProcess("store", name, true, ...(objects.length ? objects : [makeElement("p", { class: "hint" }, "empty")]));
}

function renderStepButton(step, at, number) {
  const key = number < 9 ? makeElement("kbd", {}, String(number + 1)) : null;
  return makeElement("li", {}, makeElement("button", { class: step.fault ? "slip" : "", title: step.detail, onclick: () => takeStep(at) }, key,
    makeElement("span", {}, shortenIds(step.text), step.about && makeElement("small", {}, ...renderCodeSpans(step.about)))));
}

function renderPage() {
  const stores = worlds.find((world) => world.name === position.world).stores;
  $("stage").replaceChildren(
    makeElement("div", { class: "row" }, ...Object.entries(view.clients).map(renderClient)),
    makeElement("div", { class: "row" }, renderDirectory()),
    makeElement("div", { class: "row" }, ...Object.entries(view.nodes).map(renderNode), ...stores.map(renderStore)));
  const focusedPanel = document.activeElement?.closest("#steps, #slips, #stage");
  const normalSteps = [], faultSteps = [];
  view.next.forEach((step, at) => (step.fault ? faultSteps : normalSteps).push([step, at]));
  $("steps").replaceChildren(...normalSteps.map(([step, at], number) => renderStepButton(step, at, number)));
  $("slips").replaceChildren(...faultSteps.map(([step, at]) => renderStepButton(step, at, 9)));
  $("wrong").hidden = !faultSteps.length;
  const left = Object.entries(view.budgets).filter(([, times]) => times).map(([fault, times]) => `${fault.replace("_", " ")}: ${times}`);
  $("wrong").firstElementChild.textContent = `Inject a fault (${left.join(", ")} left)`;
  const broken = view.broken;
  $("broken").hidden = !broken;
  if (broken) {
    const end = broken.last ? [makeElement("p", {}, "Failing step: ", makeElement("strong", {}, shortenIds(broken.last)), ".")] : [];
    $("broken").replaceChildren(makeElement("h3", {}, "Invariant violated"), ...end, makeElement("p", {}, `Violation: ${shortenIds(broken.what)}.`), makeElement("p", {}, `${broken.invariant} requires: ${broken.promise}.`));
  } else if (!normalSteps.length) {
    $("steps").replaceChildren(makeElement("li", { class: "hint" }, "No events remain: the cluster is quiescent."));
  }
  $("story").replaceChildren(...trace.slice(0, position.steps.length).map((step, at) => {
    const answers = step.answers.map((answer) => `${answer.to} receives: ${answer.kind}`).join("; ");
    const current = at === position.at - 1 ? "step" : false;
    return makeElement("li", { class: `${at < position.at ? "" : "later"} ${step.fault ? "slip" : ""}`, "aria-current": current },
      makeElement("button", { onclick: () => jumpToStep(at + 1) }, shortenIds(step.text), answers && makeElement("small", {}, answers)));
  }));
  const refused = view.refused.map((each) => makeElement("li", {}, makeElement("b", {}, each.ask), `: ${each.why} (${each.reason}, check ${each.check})`));
  $("refused").hidden = !refused.length;
  $("refused").firstElementChild.textContent = `Requests that would be refused (${refused.length})`;
  $("refused").lastElementChild.replaceChildren(...refused);
  $("back").disabled = $("again").disabled = position.at === 0;
  $("forth").disabled = position.at >= position.steps.length;
  $("disaster").disabled = Boolean(broken);
  if (focusedPanel && !focusedPanel.contains(document.activeElement)) $("steps").querySelector("button")?.focus({ preventScroll: true });
}

function saveToUrl() {
  const params = new URLSearchParams({ world: position.world, ...(position.fault && { fault: position.fault }) });
  if (position.steps.length) params.set("steps", position.steps.join("."));
  if (position.at < position.steps.length) params.set("at", position.at);
  history.replaceState(null, "", `#${params}`);
}

// Draws the state that `position` identifies, after fetching the descriptions that the trace still lacks.
async function refresh() {
  const refreshId = ++refreshCount;
  const started = performance.now();
  for (let at = trace.length; at < position.steps.length; at++) {
    const step = (await callPython("describe_state_after", position.steps.slice(0, at))).next[position.steps[at]];
    if (refreshId !== refreshCount) return;
    if (step === undefined) throw new Error("there is no such step");
    trace.push(step);
  }
  const found = await callPython("describe_state_after", position.steps.slice(0, position.at));
  if (refreshId !== refreshCount) return;
  view = found;
  renderPage();
  saveToUrl();
  document.body.dataset.ms = Math.round(performance.now() - started);
}

function jumpToStep(at) {
  clearInterval(playbackTimer);
  position.at = Math.max(0, Math.min(at, position.steps.length));
  return refresh();
}

function takeStep(step) {
  clearInterval(playbackTimer);
  $("verdict").textContent = "";
  position.steps = [...position.steps.slice(0, position.at), step];
  trace.splice(position.at, Infinity, view.next[step]);
  position.at += 1;
  return refresh();
}

function selectWorld(world, fault = "") {
  clearInterval(playbackTimer);
  const chosen = worlds.find((each) => each.name === world) ?? worlds[0];
  Object.assign(position, { world: chosen.name, fault: chosen.faults.some((each) => each.name === fault) ? fault : "", steps: [], at: 0 });
  trace.length = 0;
  $("world").value = chosen.name;
  $("about").textContent = chosen.about;
  $("verdict").textContent = "";
  $("faults").replaceChildren($("faults").firstElementChild, ...chosen.faults.map(({ name, what }) =>
    makeElement("label", {}, makeElement("input", { type: "checkbox", name, checked: name === position.fault && "", onchange: (event) => selectWorld(position.world, event.target.checked ? name : "") }), ` ${what}`)));
}

async function findCounterexample() {
  clearInterval(playbackTimer);
  $("disaster").disabled = true;
  $("verdict").textContent = "Exploring every interleaving from this state.";
  const refreshId = refreshCount;
  const found = await callPython("find_counterexample", position.steps.slice(0, position.at));
  if (refreshId !== refreshCount) return;
  $("disaster").disabled = false;
  if (found.outcome === "FINE" || found.outcome === "INCOMPLETE") {
    const seen = `${found.states.toLocaleString("en")} states`;
    const all = found.complete ? `No violation in all ${seen} reachable from here` : `No violation in the first ${seen}; the search is incomplete`;
    $("verdict").textContent = `${all}. ${position.fault ? "" : "Inject a bug and try again."}`;
    return;
  }
  $("verdict").textContent = `${found.steps.length + (found.last ? 1 : 0)} steps to the violation${found.outcome === "LIVENESS" ? `: ${shortenIds(found.what)}` : ""}.`;
  position.steps = [...position.steps.slice(0, position.at), ...found.steps];
  trace.length = position.at;
  await refresh();
  playbackTimer = setInterval(() => {
    if (position.at >= position.steps.length) return clearInterval(playbackTimer);
    position.at += 1;
    refresh();
  }, matchMedia("(prefers-reduced-motion: reduce)").matches ? 0 : 900);
}

async function loadFromUrl() {
  const params = new URLSearchParams(location.hash.slice(1));
  selectWorld(params.get("world"), params.get("fault") ?? "");
  position.steps = (params.get("steps") ?? "").split(".").filter(Boolean).map(Number);
  position.at = Number(params.get("at") ?? position.steps.length);
  try {
    await refresh();
  } catch {
    selectWorld(position.world, position.fault);
    await refresh();
    $("verdict").textContent = "The URL contains invalid steps. Showing the initial state.";
  }
}

$("world").onchange = () => { selectWorld($("world").value); refresh(); };
$("faults").onchange = () => refresh();
$("back").onclick = () => jumpToStep(position.at - 1);
$("forth").onclick = () => jumpToStep(position.at + 1);
$("again").onclick = () => jumpToStep(0);
$("disaster").onclick = findCounterexample;
$("choices").onsubmit = (event) => event.preventDefault();
addEventListener("hashchange", loadFromUrl);
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey || !view || event.target.matches("select, input")) return;
  if (event.key === "ArrowLeft") jumpToStep(position.at - 1);
  else if (event.key === "ArrowRight") jumpToStep(position.at + 1);
  else if (event.key >= "1" && event.key <= "9") $("steps").querySelectorAll("button")[event.key - 1]?.click();
});

worlds = await callPython("list_worlds");
$("world").replaceChildren(...worlds.map((world) => makeElement("option", { value: world.name }, world.name.replaceAll("_", " "))));
$("world").disabled = false;
await loadFromUrl();
document.body.dataset.ready = Math.round(performance.now());
