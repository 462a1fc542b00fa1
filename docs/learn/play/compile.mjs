// Compiles what the page imports ahead of time, in the Python that will run it: the page is ready in half the time.
// `make play` calls this after build.py.
import { readFileSync, writeFileSync } from "node:fs";
import { loadPyodide } from "../../../build/play/node_modules/pyodide/pyodide.mjs";

const file = (name) => new URL(`files/${name}`, import.meta.url);
const bytes = (name) => new Uint8Array(readFileSync(file(name)));
const sources = "../../../../build/play/sources.zip";
const python = await loadPyodide();
python.unpackArchive(bytes(sources).buffer, "zip");
const compiled = python.runPython(`
import io, sys, zipfile
from importlib._bootstrap_external import _code_to_hash_pyc
import play
for world, faults in play.WORLDS.items():
    for fault in faults:
        play.show(world, fault, 0)
play.walk("held_group", "evicts_ignore_pins")
used = tuple(str(getattr(module, "__file__", "")) for module in list(sys.modules.values()))

def compiled(data, drop, optimize):
    """Compile the imported modules, and omit other modules whose paths start with a prefix in drop."""
    old, new = zipfile.ZipFile(io.BytesIO(data.to_bytes())), io.BytesIO()
    with zipfile.ZipFile(new, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
        for one in old.infolist():
            if any(name.endswith("/" + one.filename) for name in used):
                code = compile(old.read(one), one.filename, "exec", dont_inherit=True, optimize=optimize)
                archive.writestr(one.filename + "c", _code_to_hash_pyc(code, bytes(8), False))
            elif not one.is_dir() and not (one.filename.endswith(".py") and one.filename.startswith(tuple(drop))):
                archive.writestr(one.filename, old.read(one))
    return new.getvalue()
compiled
`);
const tools = [
  "_pyrepl/", "curses/", "dbm/", "doctest", "ftplib", "http/", "imaplib", "mailbox", "pdb", "pickletools", "poplib", "pydoc",
  "smtplib", "sqlite3/", "unittest/", "wsgiref/", "xml/", "xmlrpc/",
  "encodings/cp1", "encodings/cp7", "encodings/cp8", "encodings/iso", "encodings/koi", "encodings/mac",
];
writeFileSync(file("python_stdlib.zip"), compiled(bytes("python_stdlib.zip"), tools, 2).toJs());
// Not optimized: the page shows pinfold's docstrings and relies on its assertions.
writeFileSync(file("pinfold.zip"), compiled(bytes(sources), ["pinfold/"], 0).toJs());
