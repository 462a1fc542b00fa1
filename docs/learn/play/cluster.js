// Draws one state of the cluster: its groups, clients, directory, nodes and stores.
import { make } from "./dom.js";

const COPY_HUES = [205, 30, 130, 300, 55, 260]; // far apart, in the order in which copies appear

export class ClusterView {
  /** `meanings` maps a word to its tooltip. `findDelivery` returns the action that delivers a message, if there is one. */
  constructor(world, cluster, meanings, findDelivery = () => undefined) {
    Object.assign(this, { world, cluster, meanings, findDelivery });
  }

  renderGroups() {
    return make("div", {}, this.world.groups.map((name) => {
      const group = this.cluster.directory.groups[name];
      const fields = group
        ? [renderFact(`${name} state`, this.#term(group.state)), renderFact(`${name} epoch`, this.#term("epoch"), ` ${group.epoch}`)]
        : [renderFact(`${name} state`, "no record, so no state or ", this.#term("epoch"))];
      return make("p", { class: "group" }, make("span", {}, this.#term("group"), " ", make("b", {}, name)), fields);
    }));
  }

  renderProcesses() {
    const row = (...processes) => make("div", { class: "row" }, processes);
    return make("div", {},
      row(Object.entries(this.cluster.clients).map(([name, client]) => this.#renderClient(name, client))),
      row(this.#renderDirectory()),
      row(Object.entries(this.cluster.nodes).map(([name, node]) => this.#renderNode(name, node)), this.world.stores.map((name) => this.#renderStore(name))));
  }

  #term(word, text = word) {
    return word in this.meanings ? make("abbr", { title: this.meanings[word].replaceAll("`", "") }, text) : text;
  }

  #renderProcess(kind, name, status, ...contents) {
    const address = name || kind;
    const title = make("h3", {}, this.#term(kind), name && ` ${name}`, " ", status && renderLabel(`${address} status`, status));
    return make("article", { class: `process ${kind}${status ? " down" : ""}`, "data-process": address }, title, contents, this.#renderMessages(address));
  }

  #renderMessages(address) {
    const letters = this.cluster.network.map((message, index) => {
      const deliver = this.findDelivery(index);
      const equals = this.cluster.network.slice(0, index).filter(({ text }) => text === message.text).length;
      const attributes = { class: "letter", "data-fact": `${message.text} ${equals}`, title: message.about.replaceAll("`", ""), disabled: !deliver, onclick: deliver };
      return message.to === address && make("button", attributes, `\u2709 ${message.kind}`);
    });
    return make("div", {}, letters);
  }

  #renderCopy(place, copy, ...details) {
    const chip = renderFact(`${place} ${copy}`, make("b", {}, copy), " ", details);
    chip.classList.add("copy");
    chip.style.setProperty("--hue", COPY_HUES[(Number(copy.split(" ")[1]) - 1) % COPY_HUES.length]);
    return chip;
  }

  #renderClient(name, client) {
    const lines = this.world.clients[name].map((line, at) => {
      const words = line.split(" ").map((word) => [this.#term(word), " "]);
      const outcome = client.outcomes[at] ?? (client.alive ? "" : "not run");
      const isRefused = /^[A-Z]/.test(outcome);
      const note = outcome && outcome !== "ok" && renderLabel(`${name} line ${at}`, isRefused ? ["refused: ", this.#term(outcome)] : outcome);
      return make("li", {}, make("span", { class: outcome === "ok" && "done" }, words), make("span", { class: `outcome${isRefused ? " refused" : ""}` }, note));
    });
    const { kind, reason, text } = client.response ?? {};
    const response = kind && make("p", {}, renderLabel(`${name} response ${text}`, "last response: ", this.#term(kind), reason && [" (", this.#term(reason), ")"]));
    const waiting = client.waits && make("p", { class: "busy" }, renderLabel(`${name} waits`, "waiting for a response"));
    return this.#renderProcess("client", name, !client.alive && "exited", make("ol", {}, lines), response, waiting);
  }

  #renderDirectory() {
    const { groups, holds, up, term, leases, sessions, uncommitted } = this.cluster.directory;
    const records = Object.entries(groups).map(([name, group]) => [
      Object.entries(group.copies).sort().map(([copy, { at, role, absent }]) =>
        this.#renderCopy("directory", copy, `of ${name} on ${at}: `, this.#term(role), absent && [", ", this.#term("absent")])),
      group.leaving && make("p", {}, renderFact(`${name} leaving`, "deferred ", this.#term("eviction"), ` of ${name}`)),
    ]);
    const held = Object.entries(holds).sort().map(([id, hold]) =>
      make("p", {}, renderFact(id, this.#term(hold.kind.toLowerCase()), ` of ${hold.client} on ${hold.copy || hold.group}`, hold.lost && ", lost")));
    const listValid = (word, table) => {
      const names = Object.keys(table).filter((name) => table[name]);
      return renderFact(word, this.#term(word, `${word}s`), `: ${names.join(", ") || "none"}`);
    };
    return this.#renderProcess("directory", "", !up && "down, with this on disk",
      make("p", { class: "hint" }, renderFact("term", this.#term("term"), ` ${term}`), " \u00b7 ", listValid("lease", leases), " \u00b7 ", listValid("session", sessions)),
      records.length ? records : make("p", { class: "hint" }, "no records"),
      held,
      uncommitted && make("p", { class: "busy" }, renderFact("batch", "the last changes await a ", this.#term("commit"))));
  }

  #renderNode(name, node) {
    const copies = Object.entries(node.copies).sort().map(([copy, condition]) => this.#renderCopy(name, copy, this.#term(condition)));
    const guards = Object.entries(node.guards).map(([id, guard]) =>
      renderFact(`${name} guard ${id}`, this.#term("guard"), ` of ${guard.owner.replace("process:", "")} on ${guard.copy}`));
    const operations = node.works.map((work) => renderFact(`${name} ${work}`, this.#term("I/O"), ": ", this.#term(work.split(" ")[0])));
    const activities = [...guards, ...operations].map((fact) => make("p", { class: "busy" }, fact));
    return this.#renderProcess("node", name, !node.up && "down", copies.length ? copies : renderEmpty(name), activities);
  }

  #renderStore(name) {
    const prefix = `${name} `;
    const copies = this.cluster.stores.filter((each) => each.startsWith(prefix)).map((each) => this.#renderCopy(name, each.slice(prefix.length)));
    return this.#renderProcess("store", name, false, copies.length ? copies : renderEmpty(name));
  }
}

const renderFact = (key, ...contents) => make("span", { "data-fact": key }, contents);
/** A fact that describes something else, so that its end removes nothing. */
const renderLabel = (key, ...contents) => make("span", { "data-fact": key, "data-label": true }, contents);
const renderEmpty = (name) => make("p", { class: "hint" }, renderLabel(`${name} empty`, "empty"));

/** Marks the facts in `after` that `before` lacks or shows differently, adds those that are gone, and returns `after`. */
export function markChanges(before, after) {
  const listFacts = (root) => [...root.querySelectorAll("[data-fact]")];
  const old = new Map(listFacts(before).map((fact) => [fact.dataset.fact, fact.textContent]));
  for (const fact of listFacts(after)) fact.classList.toggle("changed", old.get(fact.dataset.fact) !== fact.textContent);
  const kept = new Set(listFacts(after).map((fact) => fact.dataset.fact));
  for (const fact of listFacts(before).filter((each) => !kept.has(each.dataset.fact) && !("label" in each.dataset))) {
    const address = fact.closest("[data-process]")?.dataset.process;
    after.querySelector(`[data-process="${address}"]`)?.append(make("p", {}, make("del", { class: "removed" }, fact.textContent)));
  }
  return after;
}
