// The editor's page. It starts from the program of a lesson, or from the code in a link. Each of these has a draft of its own in the
// browser's storage, so that a link never replaces the student's work.
import { $, fill, formatCount, renderCode, showProblem } from "./dom.js";
import { createEditor } from "./files/codemirror.js";
import { decodeCode, encodeCode } from "./links.js";
import { Python } from "./python.js";

const OUTCOMES = {
  FINE: "the properties that are listed below hold",
  SAFETY: "an invariant fails, or the code raises",
  DEADLOCK: "a state enables no step",
  LIVENESS: "something that must happen may never happen",
  VACUOUS: "no state satisfies a function of sometimes",
  INCOMPLETE: "the search reached a limit",
  ERROR: "the code cannot be checked",
};
// The browser's stack can overflow before Python reaches its own limit, and explains that.
const STACK_OVERFLOW = /call stack size|too much recursion/i;
const TOO_DEEP = "A state is nested too deeply, or a function calls itself without end. Bound any value that contains its predecessor.";
const DRAFTS = new Map([
  ["lock", { key: "pinfold draft", task: "Find the lease lock's bug, and fix `can_write` with a fencing token." }],
  ["commit", { key: "pinfold draft commit", task: "Add the `check_options` of lesson 9 to find this protocol's bug." }],
  ["own", { key: "pinfold draft own", task: "Repair the guide's two-phase commit." }],
]);
const IDLE = "Press Check, or Ctrl+Enter, to explore every order of steps.";

let python = startPython();
let running = null; // the check in progress
let isFollowingOtherTab = false;
const origin = await loadOrigin();
const loadDraft = () => useStorage((storage) => storage.getItem(origin.key)) ?? origin.code;
const editor = createEditor($("source"), loadDraft(), { onChange, onRun: check });

function startPython() {
  const started = new Python("editor");
  $("loading").hidden = false;
  started.ready.then(() => ($("loading").hidden = true), (error) => {
    stop();
    showLoadFailure(error); // from start.js
  });
  return started;
}

/** Returns the code that the page starts from, and the storage key of its draft. */
async function loadOrigin() {
  const params = new URLSearchParams(location.hash.slice(1));
  const link = params.get("code");
  if (link !== null) {
    try {
      return { code: await decodeCode(link), key: `pinfold draft of ${link}`, isShared: true };
    } catch {
      showProblem("This link is damaged or incomplete. Your own code is shown instead.");
    }
  }
  const name = DRAFTS.has(params.get("draft")) ? params.get("draft") : "lock";
  const response = await fetch(`files/${name}.txt`);
  if (!response.ok) throw new Error(`${name}.txt was not downloaded (status ${response.status})`);
  return { code: await response.text(), ...DRAFTS.get(name), isShared: false };
}

function useStorage(action) {
  try {
    return action(localStorage);
  } catch {
    showProblem("This browser does not let the page keep your code. Use Share, and keep the link.");
    return null;
  }
}

function onChange() {
  const code = editor.getText();
  if (!isFollowingOtherTab) useStorage((storage) => (code === origin.code ? storage.removeItem(origin.key) : storage.setItem(origin.key, code)));
  stop();
  showUncheckedCode();
}

/** Takes over what another tab has typed into the same draft. The next key here would otherwise overwrite it. */
function followOtherTab({ key }) {
  if (key !== origin.key) return;
  isFollowingOtherTab = true;
  editor.setText(loadDraft());
  isFollowingOtherTab = false;
}

function showUncheckedCode() {
  $("reset").disabled = $("edited").hidden = editor.getText() === origin.code;
  $("link").hidden = true;
  $("copied").textContent = "";
  clearReport();
  showStatus(IDLE);
}

function showStatus(text, outcome = "") {
  $("status").textContent = text;
  $("status").dataset.outcome = outcome;
}

function clearReport() {
  for (const id of ["stderr", "result", "stdout"]) $(id).textContent = "";
  for (const id of ["what", "stderr", "result", "printed"]) $(id).hidden = true;
}

function setRunning(check) {
  clearInterval(running?.timer);
  running = check;
  $("check").disabled = Boolean(check);
  $("stop").disabled = !check;
}

async function check() {
  if ($("check").disabled) return;
  const own = { states: 0, started: performance.now() };
  const showProgress = () => {
    const seconds = Math.floor((performance.now() - own.started) / 1000);
    showStatus(own.hasStarted ? `Checking: ${formatCount(own.states, "state")} after ${seconds} s.` : "The check starts once Python has loaded.");
  };
  const onProgress = (json) => {
    const { states, stdout, stderr } = JSON.parse(json);
    own.states = states ?? own.states;
    if (stdout) appendOutput("stdout", "printed", stdout);
    if (stderr) appendOutput("stderr", "stderr", stderr);
  };
  own.timer = setInterval(showProgress, 100); // also while an endless loop reports nothing
  setRunning(own);
  clearReport();
  showProgress();
  try {
    await python.ready;
    if (running !== own) return;
    Object.assign(own, { hasStarted: true, started: performance.now() });
    showProgress();
    showResult(await python.call("check_source", [editor.getText()], { onProgress }));
  } catch (error) {
    if (running !== own) return;
    stop(); // the code may have ended Python itself
    showResult({ outcome: "ERROR", text: STACK_OVERFLOW.test(error.message) ? `${TOO_DEEP}\n\n${error.message}` : error.message });
  }
}

function appendOutput(id, panel, text) {
  $(id).append(text);
  $(panel).hidden = false;
}

function showResult({ command, outcome, what, text }) {
  setRunning(null);
  showStatus(`${outcome}: ${OUTCOMES[outcome]}`, outcome);
  $("what").textContent = what ?? ""; // it is also the transcript's last line, which may be out of view
  $("what").hidden = !what;
  $("result").textContent = command ? `$ ${command}\n${text}` : text;
  $("result").hidden = false;
}

function stop() {
  if (!running) return;
  // Only the end of its worker stops code that never returns.
  if (running.hasStarted) {
    python.terminate();
    python = startPython();
  }
  showStatus(`Stopped after ${formatCount(running.states, "state")}, without a verdict.`);
  setRunning(null);
}

async function share() {
  const code = editor.getText();
  const link = `${location.origin}${location.pathname}#code=${await encodeCode(code)}`;
  if (code !== editor.getText()) return;
  $("link").value = link;
  $("link").hidden = false;
  $("link").select();
  try {
    await navigator.clipboard.writeText(link);
    $("copied").textContent = "The link is copied.";
  } catch {
    $("copied").textContent = "Copy this link."; // the browser does not let the page do it
  }
}

$("own").hidden = origin.isShared;
fill($("task"), renderCode(origin.task ?? ""));
$("shared").hidden = !origin.isShared;
$("check").disabled = $("share").disabled = false;
showUncheckedCode();
$("check").onclick = check;
$("stop").onclick = stop;
$("share").onclick = share;
$("reset").onclick = () => confirm("Discard your edits?") && editor.setText(origin.code);
addEventListener("hashchange", () => location.reload());
addEventListener("storage", followOtherTab);
