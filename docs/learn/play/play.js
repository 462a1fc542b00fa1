// The page: a world, perhaps a broken rule, and the steps so far. All of it stands in the address; `show` draws what is there.
const $ = (id) => document.getElementById(id);
const now = { world: "", fault: "", steps: [], at: 0 }; // `at` of `steps` have happened; the others are the way forth
const passed = []; // the texts of the steps, for the story
let worlds = [], shown = null, turn = 0, walking = 0;

// ---- Python ---------------------------------------------------------------------------------------------------

const worker = new Worker("worker.js", { type: "module" });
const asked = new Map();
worker.onmessage = ({ data: { number, answer, error } }) => {
  const { resolve, reject } = asked.get(number);
  asked.delete(number);
  error === undefined ? resolve(answer) : reject(new Error(error));
};
worker.onerror = () => ($("stage").textContent = "Python could not be loaded. Run `make play` and serve this folder over HTTP.");
let questions = 0;
const ask = (name, steps = []) =>
  new Promise((resolve, reject) => {
    asked.set(++questions, { resolve, reject });
    worker.postMessage({ number: questions, name, world: now.world, fault: now.fault, steps });
  });

// ---- making elements ------------------------------------------------------------------------------------------

function make(tag, attributes = {}, ...inside) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes))
    name.startsWith("on") ? element.addEventListener(name.slice(2), value) : value !== false && element.setAttribute(name, value);
  element.append(...inside.filter((one) => one !== null));
  return element;
}

const ROLES = {
  INCOMING: "incoming", AUTHORITATIVE: "authoritative", REPLICA: "replica", RETIRING: "retiring", FREEING: "freeing",
};
const STATES = {
  WRITING: "is being written", LOCAL: "is readable", MIGRATING_OUT: "is readable and migrating", REMOTE: "is in a shared store",
  MIGRATING_IN: "is readable and migrating", EVICTING: "is being evicted", EVICTED: "is evicted",
};

// The colour of a copy is the epoch in which it was made; the number says the same.
const epochOf = (copy) => Number(copy.split(".")[1]);
function chip(copy, words, holds = []) {
  const epoch = epochOf(copy);
  const pins = holds.map((hold) => make("span", { class: "pin", title: "a pin" }, `pinned by ${hold.client || "a client"}`));
  return make("span", { class: "copy", style: `--hue: ${(epoch * 67) % 360}`, title: copy }, make("b", {}, `e${epoch}`), ` ${words}`, ...pins);
}

// ---- the drawing ----------------------------------------------------------------------------------------------

function letters(to) {
  const found = shown.network.map((letter, at) => ({ ...letter, at })).filter((letter) => letter.to === to);
  return found.map((letter) => {
    const step = shown.next.findIndex((one) => one.message === letter.at && !one.fault);
    return make("button", { class: "letter", title: letter.about, disabled: step < 0 && "", onclick: () => take(step) }, `\u2709 ${letter.kind}`);
  });
}

const party = (kind, name, up, ...inside) =>
  make("article", { class: `party ${kind}${up ? "" : " down"}` }, make("h3", {}, make("small", {}, `${kind} `), name, up ? "" : " (down)"), ...inside);

// Copies and holds by the names that the drawing has for them.
const plain = (text) => text.replace(/\bc\d+\.(\d+)\.\d+/g, "copy e$1").replace(/\bh\d+\.\d+\.\d+/g, "a hold");

// What machines say of themselves has names in backticks.
const prose = (text) => text.split("`").map((part, at) => (at % 2 ? make("code", {}, part) : part));

function directory() {
  const { groups, holds, up } = shown.directory;
  const held = Object.values(holds);
  const records = Object.entries(groups).map(([name, group]) => {
    const copies = Object.entries(group.copies).map(([copy, one]) => {
      const pins = held.filter((hold) => hold.copy === copy);
      return make("li", {}, chip(copy, `${one.at}: ${ROLES[one.role]}${one.absent ? ", absent" : ""}`, pins));
    });
    const refs = held.filter((hold) => hold.kind === "REF" && hold.group === name).map((hold) => ` Ref of ${hold.client}.`);
    const words = `${STATES[group.state]}${group.leaving ? ", with eviction deferred" : ""}.${refs.join("")}`;
    return make("div", { class: "record" }, make("strong", {}, `group ${name}`), ` ${words}`, make("ul", {}, ...copies));
  });
  return party("directory", "", up, make("p", { class: "hint" }, "metadata server"), ...records, ...letters("directory"));
}

function node([name, one]) {
  const copies = Object.entries(one.copies).map(([copy, condition]) => chip(copy, condition === "VERIFIED" ? "verified" : condition.toLowerCase()));
  const guards = Object.values(one.guards).map((guard) => make("p", { class: "busy" }, `${guard.owner.split(":").pop()} is reading`));
  const works = one.works.map((work) => make("p", { class: "busy" }, `I/O: ${work.split(" ")[0]}`));
  return party("node", name, one.up, ...(copies.length ? copies : [make("p", { class: "hint" }, "empty")]), ...guards, ...works, ...letters(name));
}

function client([name, one]) {
  const script = worlds.find((world) => world.name === now.world).clients[name];
  const lines = script.map((line, at) => make("li", { class: at < one.line ? "done" : "" }, line.replace("|", "or")));
  return party("client", name, one.alive, make("ol", {}, ...lines), one.waits ? make("p", { class: "busy" }, "awaiting a response") : null, ...letters(name));
}

function store(name) {
  const objects = shown.stores.filter((object) => object.startsWith(`${name} `)).map((object) => chip(object.split(" ")[1], "verified"));
  return party("store", name, true, ...(objects.length ? objects : [make("p", { class: "hint" }, "empty")]));
}

// ---- the page -------------------------------------------------------------------------------------------------

function choice(step, at, number) {
  const key = number < 9 ? make("kbd", {}, String(number + 1)) : null;
  return make("li", {}, make("button", { class: step.fault ? "slip" : "", title: step.detail, onclick: () => take(at) }, key,
    make("span", {}, plain(step.text), step.about && make("small", {}, ...prose(step.about)))));
}

function draw() {
  const stores = worlds.find((world) => world.name === now.world).stores;
  $("stage").replaceChildren(
    make("div", { class: "row" }, ...Object.entries(shown.clients).map(client)),
    make("div", { class: "row" }, directory()),
    make("div", { class: "row" }, ...Object.entries(shown.nodes).map(node), ...stores.map(store)));
  const inside = document.activeElement?.closest("#steps, #slips, #stage");
  const sane = [], slips = [];
  shown.next.forEach((step, at) => (step.fault ? slips : sane).push([step, at]));
  $("steps").replaceChildren(...sane.map(([step, at], number) => choice(step, at, number)));
  $("slips").replaceChildren(...slips.map(([step, at]) => choice(step, at, 9)));
  $("wrong").hidden = !slips.length;
  const left = Object.entries(shown.budgets).filter(([, times]) => times).map(([fault, times]) => `${fault.replace("_", " ")}: ${times}`);
  $("wrong").firstElementChild.textContent = `Inject a fault (${left.join(", ")} left)`;
  const broken = shown.broken;
  $("broken").hidden = !broken;
  if (broken) {
    const end = broken.last ? [make("p", {}, "Failing step: ", make("strong", {}, plain(broken.last)), ".")] : [];
    $("broken").replaceChildren(make("h3", {}, "Invariant violated"), ...end, make("p", {}, `Violation: ${plain(broken.what)}.`), make("p", {}, `${broken.invariant} requires: ${broken.promise}.`));
  } else if (!sane.length) {
    $("steps").replaceChildren(make("li", { class: "hint" }, "No events remain: the cluster is quiescent."));
  }
  $("story").replaceChildren(...passed.slice(0, now.steps.length).map((step, at) => {
    const answers = step.answers.map((answer) => `${answer.to} receives: ${answer.kind}`).join("; ");
    const current = at === now.at - 1 ? "step" : false;
    return make("li", { class: `${at < now.at ? "" : "later"} ${step.fault ? "slip" : ""}`, "aria-current": current },
      make("button", { onclick: () => jump(at + 1) }, plain(step.text), answers && make("small", {}, answers)));
  }));
  const refused = shown.refused.map((one) => make("li", {}, make("b", {}, one.ask), `: ${one.why} (${one.reason}, check ${one.check})`));
  $("refused").hidden = !refused.length;
  $("refused").firstElementChild.textContent = `Requests that would be refused (${refused.length})`;
  $("refused").lastElementChild.replaceChildren(...refused);
  $("back").disabled = $("again").disabled = now.at === 0;
  $("forth").disabled = now.at >= now.steps.length;
  $("disaster").disabled = Boolean(broken);
  if (inside && !inside.contains(document.activeElement)) $("steps").querySelector("button")?.focus({ preventScroll: true });
}

function remember() {
  const address = new URLSearchParams({ world: now.world, ...(now.fault && { fault: now.fault }) });
  if (now.steps.length) address.set("steps", now.steps.join("."));
  if (now.at < now.steps.length) address.set("at", now.at);
  history.replaceState(null, "", `#${address}`);
}

// Draw the state that `now` names. Steps that the story has no text for yet are looked at on the way.
async function show() {
  const mine = ++turn;
  const begun = performance.now();
  for (let at = passed.length; at < now.steps.length; at++) {
    const step = (await ask("show", now.steps.slice(0, at))).next[now.steps[at]];
    if (mine !== turn) return;
    if (step === undefined) throw new Error("there is no such step");
    passed.push(step);
  }
  const found = await ask("show", now.steps.slice(0, now.at));
  if (mine !== turn) return;
  shown = found;
  draw();
  remember();
  document.body.dataset.ms = Math.round(performance.now() - begun);
}

function jump(at) {
  clearInterval(walking);
  now.at = Math.max(0, Math.min(at, now.steps.length));
  return show();
}

function take(step) {
  clearInterval(walking);
  $("verdict").textContent = "";
  now.steps = [...now.steps.slice(0, now.at), step];
  passed.splice(now.at, Infinity, shown.next[step]);
  now.at += 1;
  return show();
}

function begin(world, fault = "") {
  clearInterval(walking);
  const chosen = worlds.find((one) => one.name === world) ?? worlds[0];
  Object.assign(now, { world: chosen.name, fault: chosen.faults.some((one) => one.name === fault) ? fault : "", steps: [], at: 0 });
  passed.length = 0;
  $("world").value = chosen.name;
  $("about").textContent = chosen.about;
  $("verdict").textContent = "";
  $("faults").replaceChildren($("faults").firstElementChild, ...chosen.faults.map(({ name, what }) =>
    make("label", {}, make("input", { type: "checkbox", name, checked: name === now.fault && "", onchange: (event) => begin(now.world, event.target.checked ? name : "") }), ` ${what}`)));
}

async function disaster() {
  clearInterval(walking);
  $("disaster").disabled = true;
  $("verdict").textContent = "Exploring every interleaving from this state.";
  const mine = turn;
  const found = await ask("walk", now.steps.slice(0, now.at));
  if (mine !== turn) return;
  $("disaster").disabled = false;
  if (found.outcome === "FINE" || found.outcome === "INCOMPLETE") {
    const seen = `${found.states.toLocaleString("en")} states`;
    const all = found.complete ? `No violation in all ${seen} reachable from here` : `No violation in the first ${seen}; the search is incomplete`;
    $("verdict").textContent = `${all}. ${now.fault ? "" : "Inject a bug and try again."}`;
    return;
  }
  $("verdict").textContent = `${found.steps.length + (found.last ? 1 : 0)} steps to the violation${found.outcome === "LIVENESS" ? `: ${plain(found.what)}` : ""}.`;
  now.steps = [...now.steps.slice(0, now.at), ...found.steps];
  passed.length = now.at;
  await show();
  walking = setInterval(() => {
    if (now.at >= now.steps.length) return clearInterval(walking);
    now.at += 1;
    show();
  }, matchMedia("(prefers-reduced-motion: reduce)").matches ? 0 : 900);
}

async function fromAddress() {
  const address = new URLSearchParams(location.hash.slice(1));
  begin(address.get("world"), address.get("fault") ?? "");
  now.steps = (address.get("steps") ?? "").split(".").filter(Boolean).map(Number);
  now.at = Number(address.get("at") ?? now.steps.length);
  try {
    await show();
  } catch {
    begin(now.world, now.fault);
    await show();
    $("verdict").textContent = "The URL contains invalid steps. Showing the initial state.";
  }
}

$("world").onchange = () => { begin($("world").value); show(); };
$("faults").onchange = () => show();
$("back").onclick = () => jump(now.at - 1);
$("forth").onclick = () => jump(now.at + 1);
$("again").onclick = () => jump(0);
$("disaster").onclick = disaster;
$("choices").onsubmit = (event) => event.preventDefault();
addEventListener("hashchange", fromAddress);
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey || !shown || event.target.matches("select, input")) return;
  if (event.key === "ArrowLeft") jump(now.at - 1);
  else if (event.key === "ArrowRight") jump(now.at + 1);
  else if (event.key >= "1" && event.key <= "9") $("steps").querySelectorAll("button")[event.key - 1]?.click();
});

worlds = await ask("worlds");
$("world").replaceChildren(...worlds.map((world) => make("option", { value: world.name }, world.name.replaceAll("_", " "))));
$("world").disabled = false;
await fromAddress();
document.body.dataset.ready = Math.round(performance.now());
