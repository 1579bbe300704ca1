// Starts the page, switches between the grid and a job (#job=ID), and handles the buttons.
"use strict";

const timeline = new Timeline();
const dialog = document.querySelector("dialog");
let watching = new AbortController(); // Aborting this ends the polling of the current page.
const scrollPositions = new Map(); // Where the reader has left each page, by its job.

const jobPath = (url = location.href) => {
  const id = new URLSearchParams(new URL(url).hash.slice(1)).get("job");
  return id && `jobs/${encodeURIComponent(id)}`;
};

function showProblem(error) {
  if (error && !(error instanceof Problem)) console.error(error);
  render(byId("problem"), error && notice("bad", error.message));
  document.body.classList.toggle("stale", Boolean(error));
}

function showGrid(grid) {
  document.title = "peergrid";
  render(
    byId("actions"),
    grid.paused ? button("Resume this machine", "resume") : button("Pause this machine", "pause"),
    button("Invite a machine", "invite", { class: "primary" }),
  );
  render(byId("top"), gridPage(grid));
  return true;
}

/** Show a job, and return true if it may still change. */
function showJob(data, isReport = false) {
  document.title = `${data.view.job.name} · peergrid`;
  render(byId("top"), jobHead(data.view, isReport));
  // The output is followed, unless the reader has scrolled away from its end.
  const tails = () => [...document.querySelectorAll(".tail")];
  const held = tails().filter((box) => box.scrollTop + box.clientHeight < box.scrollHeight - 4);
  render(byId("bottom"), jobBody(data, isReport));
  for (const box of tails()) if (!held.includes(box)) box.scrollTop = box.scrollHeight;
  timeline.show(data.view);
  return isLive(data.view.job);
}

async function loadJob(path) {
  // The job is loaded first. If it has ended, its output and its files are then complete.
  const view = await request(path);
  const [output, files] = await Promise.all([request(`${path}/output`), request(`${path}/files`)]);
  return { view, output, files };
}

/** Load the current page at once, and keep it up to date. */
function refresh() {
  watching.abort();
  watching = new AbortController();
  const path = jobPath();
  const [load, show] = path ? [() => loadJob(path), showJob] : [() => request("grid"), showGrid];
  const showInPlace = (data) => {
    const mayChange = show(data);
    if (scrollPositions.has(path)) scrollTo(0, scrollPositions.get(path));
    scrollPositions.delete(path);
    return mayChange;
  };
  poll(load, showInPlace, showProblem, watching.signal);
}

async function navigate() {
  watching.abort();
  dialog.close();
  showProblem(null);
  timeline.show(null);
  render(byId("actions"), jobPath() && h("a", { href: "#" }, "← All jobs and machines"));
  render(byId("top"));
  render(byId("bottom"));
  try {
    await signIn();
  } catch (error) {
    showProblem(error);
    return;
  }
  render(byId("top"), h("p.faint", "Loading…"));
  refresh();
}

function showDialog(title, content, ...buttons) {
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, title),
    ...content,
    h("div.buttons", buttons),
  );
  if (!dialog.open) dialog.showModal();
  dialog.querySelector("button").focus();
}

/** The handlers of buttons, by their `data-action`. Each is called with its button. */
const ACTIONS = {
  zoomIn: () => timeline.zoom(2),
  zoomOut: () => timeline.zoom(1 / 2),
  zoomToFit: () => timeline.zoomToFit(),
  close: () => dialog.close(),
  pause: () => request("pause", { paused: true }).then(refresh),
  resume: () => request("pause", { paused: false }).then(refresh),

  askToCancel() {
    const text = h("p", "Its script and its tasks stop on all machines. This can't be undone.");
    const cancel = button("Cancel the job", "cancel", { class: "danger" });
    showDialog("Cancel this job?", [text], button("Keep it running", "close"), cancel);
  },

  async cancel() {
    dialog.close();
    await request(`${jobPath()}/cancel`, {});
    refresh();
  },

  async invite() {
    const { command, note } = await request("invite", {});
    const text = [h("p", "Run this on the other machine:"), h("pre", command), h("p.faint", note)];
    const copy = button("Copy", "copy", { class: "primary" });
    showDialog("Invite a machine", text, copy, button("Close", "close"));
  },

  async copy(target) {
    await navigator.clipboard.writeText(dialog.querySelector("pre").textContent);
    target.textContent = "Copied";
  },

  async download(target) {
    const { url } = await request(`${jobPath()}/ticket`, { name: target.dataset.name });
    h("a", { href: url, download: "" }).click();
  },
};

document.addEventListener("click", async (event) => {
  const target = event.target.closest("[data-action]");
  try {
    await ACTIONS[target?.dataset.action]?.(target);
  } catch (error) {
    showDialog("That did not work", [h("p", error.message)], button("Close", "close"));
  }
});

if (byId("report")) {
  byId("home").removeAttribute("href");
  showJob(JSON.parse(byId("report").textContent), true);
} else {
  // The browser would restore a position before the page has loaded its content.
  history.scrollRestoration = "manual";
  addEventListener("hashchange", ({ oldURL }) => {
    scrollPositions.set(jobPath(oldURL), scrollY);
    // The link that had the focus is about to disappear.
    document.querySelector("main").focus({ preventScroll: true });
    navigate();
  });
  navigate();
}
