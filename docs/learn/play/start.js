// Starts a page's module, and reports why it cannot start. This is a classic script, because a browser loads no module from a folder.
function showStartProblem(cause) {
  const problem = document.getElementById("problem");
  problem.textContent = `The playground could not start: ${cause}`;
  problem.hidden = false;
  document.getElementById("loading").hidden = true;
}

function showLoadFailure(error) {
  showStartProblem(`${error.message}. Reload the page. If you serve it yourself, run "make play" first.`);
}

// The playground's folder can also be served alone, without the pages around it.
for (const link of document.querySelectorAll("a.site")) link.hidden = !location.pathname.includes("/learn/play/");

if (location.protocol === "file:") {
  showStartProblem('a browser runs it only from a web server. Run "python3 -m http.server --bind 127.0.0.1" in this folder, and open http://127.0.0.1:8000.');
} else {
  import(`./${document.currentScript.dataset.page}`).catch(showLoadFailure);
}
