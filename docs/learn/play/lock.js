// The editor of lesson 8. Each check replaces a worker that is still busy, so that an endless loop needs no reload.
const $ = (id) => document.getElementById(id);
let worker = null, busy = false;

function startWorker() {
  worker?.terminate();
  worker = new Worker("worker.js", { type: "module" });
  worker.onmessage = ({ data: { answer, error } }) => {
    busy = false;
    $("result").textContent = answer ?? error;
  };
  worker.onerror = () => ($("result").textContent = "Python could not be loaded. Run `make play` and serve this folder over HTTP.");
}

$("check").onclick = () => {
  if (busy) startWorker();
  busy = true;
  $("result").textContent = "Checking.";
  worker.postMessage({ name: "check_source", source: $("source").value });
};

startWorker();
$("source").value = await (await fetch("files/lock.txt")).text();
$("check").disabled = false;
