// Runs Python in a web worker, so that the page never blocks. A request names a function of play.py, which returns JSON.
import { loadPyodide } from "./files/pyodide.mjs";

const ready = (async () => {
  const [python, code] = await Promise.all([
    loadPyodide({ indexURL: new URL("files/", import.meta.url).href }),
    fetch(new URL("files/pinfold.tar.xz", import.meta.url)).then((response) => response.arrayBuffer()),
  ]);
  python.unpackArchive(code, "xztar");
  return python.pyimport("play");
})();

onmessage = async ({ data: { number, name, world, fault, steps, source } }) => {
  try {
    const play = await ready;
    const text = name === "list_worlds" ? play.list_worlds() : name === "check_source" ? play.check_source(source) : play[name](world, fault, ...steps);
    postMessage({ number, answer: JSON.parse(text) });
  } catch (error) {
    postMessage({ number, error: String(error).trim().split("\n").pop() });
  }
};
