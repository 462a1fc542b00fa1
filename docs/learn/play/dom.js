// Helpers that build the pages' elements.
export const $ = (id) => document.getElementById(id);

/** An attribute that is false or undefined is left out, as is a child that is false, null or "". Arrays of children are flattened. */
export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  return fill(element, ...children);
}

export function fill(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter(Boolean));
  return element;
}

/** Renders the backticked names of a docstring as code. */
export const renderCode = (text) => text.split("`").map((part, at) => (at % 2 ? make("code", {}, part) : part));

export const formatCount = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** Shows a problem at the top of the page, or hides it if `text` is empty. */
export function showProblem(text) {
  $("problem").textContent = text;
  $("problem").hidden = !text;
}
