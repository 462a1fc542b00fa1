// The editor's page. It starts from the lock of lesson 8, or from the code in a link. Each of these has a draft of its own in the
// browser's storage, so that a link never replaces the student's work.
import { $, formatCount, showProblem } from "./dom.js";
import { createEditor } from "./files/codemirror.js";
import { decodeCode, encodeCode } from "./links.js";
import { Python } from "./python.js";

const OUTCOMES = {
  FINE: "every property holds",
  SAFETY: "an invariant fails, or the code raises",
  DEADLOCK: "a state enables no step",
  LIVENESS: "something that must happen may never happen",
  VACUOUS: "no state satisfies a function of sometimes",
  INCOMPLETE: "the search reached a limit",
  ERROR: "the code cannot be checked",
};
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
  const link = new URLSearchParams(location.hash.slice(1)).get("code");
  if (link !== null) {
    try {
      return { code: await decodeCode(link), key: `pinfold draft of ${link}`, isShared: true };
    } catch {
      showProblem("This link is damaged or incomplete. Your own code is shown instead.");
    }
  }
  const response = await fetch("files/lock.txt");
  if (!response.ok) throw new Error(`lock.txt was not downloaded (status ${response.status})`);
  return { code: await response.text(), key: "pinfold draft", isShared: false };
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
  clearReport();
  showStatus(IDLE);
}

function showStatus(text, outcome = "") {
  $("status").textContent = text;
  $("status").dataset.outcome = outcome;
}

function clearReport() {
  for (const id of ["stderr", "result", "stdout"]) $(id).textContent = "";
  for (const id of ["stderr", "result", "printed"]) $(id).hidden = true;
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
    showResult({ outcome: "ERROR", text: error.message });
  }
}

function appendOutput(id, panel, text) {
  $(id).append(text);
  $(panel).hidden = false;
}

function showResult({ command, outcome, text }) {
  setRunning(null);
  showStatus(`${outcome}: ${OUTCOMES[outcome]}`, outcome);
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
  navigator.clipboard?.writeText(link).catch(() => {}); // the field shows the link in any case
}

$("own").hidden = origin.isShared;
$("shared").hidden = !origin.isShared;
$("check").disabled = $("share").disabled = false;
showUncheckedCode();
$("check").onclick = check;
$("stop").onclick = stop;
$("share").onclick = share;
$("reset").onclick = () => confirm("Discard your edits?") && editor.setText(origin.code);
addEventListener("hashchange", () => location.reload());
addEventListener("storage", followOtherTab);
