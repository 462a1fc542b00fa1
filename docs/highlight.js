// The theme highlights a search's words wherever their letters occur, as "pin" in every "pinfold". This keeps only whole words.
(() => {
  const ENDING = /^(s|es|\p{L}?ed|d|\p{L}?ing)?(?![\p{L}\p{N}])/iu; // "pins" and "pinned" are the word too
  const readText = (node) => (node?.nodeType === Node.TEXT_NODE ? node.data : "");
  const isWord = (mark) => !/[\p{L}\p{N}]$/u.test(readText(mark.previousSibling)) && ENDING.test(readText(mark.nextSibling));
  function unmarkParts() {
    const parts = [...document.querySelectorAll("mark[data-md-highlight]")].filter((mark) => !isWord(mark));
    for (const mark of parts) mark.replaceWith(...mark.childNodes);
  }
  if (!new URLSearchParams(location.search).has("h")) return;
  unmarkParts();
  new MutationObserver(unmarkParts).observe(document.body, { childList: true, subtree: true });
})();
