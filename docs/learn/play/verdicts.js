// The texts of violations and of search results.
import { formatCount, make } from "./dom.js";

const paragraph = (...contents) => make("p", {}, contents);
const list = (tag, texts) => make(tag, {}, texts.map((text) => make("li", {}, text)));

export function renderViolation(violation) {
  const { outcome, invariant, promise } = violation;
  const rule = invariant && paragraph(make("b", {}, invariant), ` requires: ${promise}.`);
  const [title, ...details] = { SAFETY: describeFailingStep, DEADLOCK: describeDeadlock, LIVENESS: describeLivelock }[outcome](violation);
  return [make("h3", {}, title), details, rule];
}

function describeFailingStep({ last, what, invariant }) {
  return [
    "Invariant violated",
    paragraph("This event can happen next: ", make("b", {}, last), "."),
    paragraph(`Its result: ${what.replace(`${invariant}: `, "")}.`),
  ];
}

function describeDeadlock({ stuck, what }) {
  return ["Deadlock", paragraph("Work is left, but no event can finish it."), list("ul", stuck.length ? stuck : [what])];
}

function describeLivelock({ stuck, distance, cycle }) {
  const start = distance ? `${formatCount(distance, "step")} from here, these` : "These";
  return [
    "Livelock",
    paragraph(`Without another fault, no order of events leads to quiescence any more. ${start} events can repeat forever:`),
    list("ol", cycle),
    stuck.length > 0 && [paragraph("The work that they never finish:"), list("ul", stuck)],
  ];
}

/** `searches` are the results without further faults and, unless that one has found a violation, with them. */
export function describeSearch(searches, hasBug) {
  const [faultFree, withFaults] = searches;
  const found = searches.at(-1);
  if (found.what) {
    const kind = found.outcome === "LIVENESS" ? "a livelock" : "a violation";
    return `Found ${kind}. The trace now leads to it. Step back to see how it came about.`;
  }
  const hint = hasBug ? "" : " Inject a bug and try again.";
  if (withFaults.complete) return `No violation in all ${formatCount(withFaults.states, "state")} reachable from here.${hint}`;
  const partial = `stopped after ${formatCount(withFaults.states, "state")} without a violation, so it is incomplete.`;
  if (!faultFree.complete) return `The search ${partial}`;
  return `Without another fault, there is no violation in all ${formatCount(faultFree.states, "state")} reachable from here. With faults, the search ${partial}${hint}`;
}
