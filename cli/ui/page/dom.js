// Builds and updates the document.
//
// Names, output and tracebacks may be hostile. A string therefore only ever becomes a text node or
// the value of an attribute, and nothing on this page parses HTML.
//
// Each update builds its part of the page anew, and `render` applies only the differences. Elements
// thus keep their focus, selection and scroll position. They have no event listeners of their own:
// a button names its handler in `data-action` (see main.js).
"use strict";

const byId = (id) => document.getElementById(id);
const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const largest = (items, value) => items.reduce((most, item) => Math.max(most, value(item)), 0);
const clamp = (value, low, high) => Math.max(low, Math.min(value, high));

/** Return an element, as in h("a.big", {href}, "text"). Children that are falsy are left out. */
function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}

/** Make `children` the content of `parent`, and keep the nodes that are there already. */
function render(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, h("div", children));
  // An element loses the focus when it moves, for example because its job has ended.
  if (focused !== document.activeElement) focused?.focus({ preventScroll: true });
}

/** Return a node's children by their identity: their `data-key`, or their number in their type. */
function identified(parent) {
  const counts = new Map();
  const identity = (node) => {
    const type = `${node.nodeName} ${node.dataset?.key}`;
    counts.set(type, (counts.get(type) ?? 0) + 1);
    return `${type} ${counts.get(type)}`;
  };
  return new Map([...parent.childNodes].map((node) => [identity(node), node]));
}

function patchChildren(parent, model) {
  const present = identified(parent);
  const wanted = identified(model);
  for (const [key, node] of present) if (!wanted.has(key)) node.remove();
  let next = parent.firstChild;
  for (const [key, fresh] of wanted) {
    const node = present.get(key) ?? fresh;
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
    if (!node.isEqualNode(fresh)) (node instanceof Text ? patchText : patchElement)(node, fresh);
  }
}

function patchElement(element, model) {
  for (const name of element.getAttributeNames()) {
    // It is for the reader to open and close <details>.
    if (!model.hasAttribute(name) && name !== "open") element.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (element.getAttribute(name) !== value && name !== "open") element.setAttribute(name, value);
  }
  patchChildren(element, model);
}

/** Update a text. Output grows at its end and is cut at its start, and the rest stays selected. */
function patchText(text, model) {
  const cut = Math.max(0, text.data.indexOf(model.data.slice(0, 200)));
  if (model.data.startsWith(text.data.slice(cut))) {
    text.deleteData(0, cut);
    text.appendData(model.data.slice(text.length));
  } else text.data = model.data;
}

// ---- the parts that both pages use ----

/** Return a titled section, or nothing if it has no content. */
function card(title, ...content) {
  if (!content.flat().some(Boolean)) return null;
  return h("section.card", { "data-key": title }, h("h2", title), content);
}

/**
 * Return a table, or nothing if there are no items. `columns` maps each title to a function that
 * returns an item's cell. On a narrow screen, each cell shows its title itself.
 */
function table(items, keyOf, columns) {
  if (!items.length) return null;
  const cells = (item) =>
    Object.entries(columns).map(([title, cell]) => h("td", { "data-title": title }, cell(item)));
  return h(
    "table",
    h(
      "thead",
      h(
        "tr",
        Object.keys(columns).map((title) => h("th", { scope: "col" }, title)),
      ),
    ),
    h(
      "tbody",
      items.map((item) => h("tr", { "data-key": keyOf(item) }, cells(item))),
    ),
  );
}

const notice = (tone, ...content) => h(`p.notice.${tone}`, { "data-key": tone }, content);
const bar = (label, value, max) => h("progress", { "aria-label": label, value, max: max || 1 });
const button = (text, action, more = {}) => h("button", { "data-action": action, ...more }, text);

const isLive = (job) => job.state === "running" || job.state === "pending";

const TONES = {
  running: "busy",
  starting: "busy",
  done: "good",
  failed: "bad",
  stuck: "bad",
  silent: "warn",
};

/** Return the badge for a row of cli/ui/grid_view.py. */
const stateBadge = ({ state }) => h(`span.badge.${TONES[state] ?? "plain"}`, state);

/** Return a line that says that a list is cut and which command has more, or nothing. */
function cutNote(shown, total, command) {
  const text = `The list has ${formatCount(shown)} of ${formatCount(total)}. For more, run `;
  return shown > 0 && total > shown && h("p.faint", text, h("code", command));
}

/** Return the progress of a job or a stage. A "+" says that more tasks may follow. */
function progressOf({ done, total, failed, open }) {
  if (!total) return h("span.faint", "none");
  const text = `${formatCount(done)} of ${formatCount(total)}${open ? "+" : ""}`;
  const failures = failed > 0 && h("span.failure", `, ${formatCount(failed)} failed`);
  return h("div.progress", bar("Finished tasks", done, total), h("span", text, failures));
}

/** Turn a message of the command line, which is a phrase in lower case, into a sentence. */
function sentence(text) {
  // A phrase may begin with the name of a machine or a function, which must keep its spelling.
  const opened = text.replace(/^(a|an|the|this|that|there|one|no|it)\b(?= )/, (word) => {
    return word[0].toUpperCase() + word.slice(1);
  });
  // A full stop after a command would be copied with it.
  return /[.!?]$|: grid (?!.*\. [A-Z])/.test(opened) ? opened : `${opened}.`;
}
