// Runs Python in a web worker, so that the page never blocks. `python.js` is the other side, and names the worker after its module.
const fail = (error) => postMessage({ failure: error.message });

// Pyodide waits forever if its WebAssembly cannot be downloaded, so every download is watched here.
const fetchUnwatched = fetch;
async function fetchWatched(url, options) {
  try {
    const response = await fetchUnwatched(url, options);
    if (!response.ok) throw new Error(`status ${response.status}`);
    return new Response(await response.arrayBuffer(), response);
  } catch (error) {
    fail(new Error(`${String(url).split("/").pop()} was not downloaded (${error.message})`));
    return new Promise(() => {}); // the page has been told, and Pyodide would only add errors of its own
  }
}

async function loadPython() {
  self.fetch = fetchWatched;
  const { loadPyodide } = await import("./files/pyodide.mjs");
  const [python, archive] = await Promise.all([
    loadPyodide({ indexURL: new URL("files/", import.meta.url).href }),
    fetch("files/pinfold.tar.xz").then((response) => response.arrayBuffer()),
  ]);
  self.fetch = fetchUnwatched;
  python.unpackArchive(archive, "xztar");
  return { python, module: python.pyimport(`pinfold.verify.playground.${self.name}`) };
}
const loaded = loadPython();
loaded.then(() => postMessage({ ready: true }), fail);

// A busy worker receives no messages, and shared memory needs headers that a static site lacks.
// So a call has a blob URL, which the page revokes to cancel it.
function isWanted(ticket) {
  const request = new XMLHttpRequest();
  request.open("GET", ticket, false);
  try {
    request.send();
    return true;
  } catch {
    return false;
  }
}

onmessage = async ({ data: { number, name, args, hasReport, ticket } }) => {
  const { python, module } = await loaded;
  const report = (progress) => {
    postMessage({ number, progress });
    return !ticket || isWanted(ticket);
  };
  try {
    const text = module[name](...args.map((each) => python.toPy(each)), ...(hasReport ? [report] : []));
    postMessage({ number, result: JSON.parse(text) });
  } catch (error) {
    postMessage({ number, error: { name: error.type ?? error.name, message: error.message } });
  }
};
