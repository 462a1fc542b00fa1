// Precompiles the modules that the pages import, with their own Python, which halves the load time. Also bundles the editor.
// `make play` calls this after build.py.
import { readFileSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import esbuild from "../../../build/play/node_modules/esbuild/lib/main.js";
import { loadPyodide } from "../../../build/play/node_modules/pyodide/pyodide.mjs";

const fileUrl = (name) => new URL(`files/${name}`, import.meta.url);
const readBytes = (name) => new Uint8Array(readFileSync(fileUrl(name)));
const sources = "../../../../build/play/sources.zip";
const python = await loadPyodide();
python.unpackArchive(readBytes(sources).buffer, "zip");
const compileArchive = python.runPython(`
import io, lzma, sys, tarfile, zipfile
from importlib._bootstrap_external import _code_to_hash_pyc
import pkgutil, transitions
import pinfold.verify.lifecycle  # for the editor's code
from pinfold.verify.playground import editor, page
page.list_worlds()
for world, bugs in page.BUGS_BY_WORLD.items():
    for bug in bugs:
        page.describe_position(world, bug, [0], 1)
page.find_counterexample("held_group", "evicts_ignore_pins", [], lambda count: True)
used = tuple(str(getattr(module, "__file__", "")) for module in list(sys.modules.values()))

def compile_archive(data, drop, optimize):
    """Compile the imported modules, and omit other modules whose paths start with a prefix in drop."""
    old, new = zipfile.ZipFile(io.BytesIO(data.to_bytes())), io.BytesIO()
    with zipfile.ZipFile(new, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
        for entry in old.infolist():
            if any(name.endswith("/" + entry.filename) for name in used):
                code = compile(old.read(entry), entry.filename, "exec", dont_inherit=True, optimize=optimize)
                archive.writestr(entry.filename + "c", _code_to_hash_pyc(code, bytes(8), False))
            elif not entry.is_dir() and not (entry.filename.endswith(".py") and entry.filename.startswith(tuple(drop))):
                archive.writestr(entry.filename, old.read(entry))
    return new.getvalue()

def convert_to_tar_xz(data):
    """Compress the files together, which makes the download much smaller."""
    old, new = zipfile.ZipFile(io.BytesIO(data)), io.BytesIO()
    with tarfile.open(fileobj=new, mode="w:xz") as archive:
        for entry in old.infolist():
            member = tarfile.TarInfo(entry.filename)
            member.size = entry.file_size
            archive.addfile(member, old.open(entry))
    return new.getvalue()
compile_archive
`);
const unusedModules = [
  "_pyrepl/", "curses/", "dbm/", "doctest", "ftplib", "http/", "imaplib", "mailbox", "pdb", "pickletools", "poplib", "pydoc",
  "smtplib", "sqlite3/", "unittest/", "wsgiref/", "xml/", "xmlrpc/",
  "_pydatetime", "_pyio", "bdb", "html/", "logging/", "optparse", "plistlib", "socketserver", "urllib/request",
  "_pydecimal", "configparser", "cProfile", "fileinput", "modulefinder", "profile", "pstats", "trace.", "wave", "zoneinfo/",
  "_osx_support", "cmd.", "compileall", "difflib", "getopt", "mimetypes", "netrc", "pyclbr", "symtable", "tabnanny", "timeit", "tracemalloc",
  "multiprocessing/managers", "email/_header_value_parser", "asyncio/windows", "asyncio/proactor_events",
  "multiprocessing/pool", "multiprocessing/shared_memory", "multiprocessing/forkserver", "multiprocessing/heap", "ctypes/_aix", "pyodide/console", "_markupbase",
  "encodings/cp1", "encodings/cp2", "encodings/cp7", "encodings/cp8", "encodings/iso", "encodings/koi", "encodings/mac",
];
writeFileSync(fileUrl("python_stdlib.zip"), compileArchive(readBytes("python_stdlib.zip"), unusedModules, 2).toJs());
// Not optimized: the page shows pinfold's docstrings and relies on its assertions.
const compiled = compileArchive(readBytes(sources), ["pinfold/"], 0);
writeFileSync(fileUrl("pinfold.tar.xz"), python.globals.get("convert_to_tar_xz")(compiled).toJs());

const pathOf = (name) => fileURLToPath(new URL(name, import.meta.url));
await esbuild.build({
  entryPoints: [pathOf("codemirror.mjs")],
  outfile: pathOf("files/codemirror.js"),
  nodePaths: [pathOf("../../../build/play/node_modules")],
  banner: { js: `/*! CodeMirror\n${readFileSync(pathOf("../../../build/play/node_modules/@codemirror/view/LICENSE"))}*/` },
  format: "esm",
  bundle: true,
  minify: true,
});
