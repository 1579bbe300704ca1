// Builds the page of one job, apart from its timeline. A report shows the same page, without the
// buttons, since it has no server.
"use strict";

const SLOWEST_SHOWN = 10;

/** Return the part above the timeline, for the JSON of cli/ui/job_view.py. */
function jobHead({ job, advice, missing, lanes }, isReport) {
  const facts = [
    `Submitted ${formatDate(job.submitted_s)} by ${job.owner_label ?? job.owner_name}`,
    job.ended_s && `took ${formatDuration(ageOf(job))}`,
    job.exit_code && `exit status ${job.exit_code}`,
    `id ${job.id.slice(0, 8)}`,
  ];
  return [
    h(
      "div.heading",
      h(
        "div",
        h("div.title", h("h1", job.name), stateBadge(job)),
        h("p.faint", facts.filter(Boolean).join(" · ")),
      ),
      isLive(job) && !isReport && button("Cancel job", "askToCancel", { class: "danger" }),
    ),
    job.error && notice("bad", sentence(job.error)),
    advice && notice("warn", h("strong", "Where the time went: "), advice),
    missing && notice("plain", sentence(missing)),
    !missing && !lanes.length && notice("plain", "No machine has recorded anything for this job."),
  ];
}

/** Return the part below the timeline. */
function jobBody({ view, output, files }, isReport) {
  const { job, tasks } = view;
  const inState = (...states) => tasks.filter((task) => states.includes(task.state));
  const longestFirst = (some) => some.sort((a, b) => b.seconds - a.seconds);
  const stages = table(job.stages, (stage) => stage.index, {
    Stage: (stage) => String(stage.index),
    Function: (stage) => stage.name,
    Tasks: progressOf,
  });
  return [
    card("Stages", stages),
    card("Failed tasks", failures(job, inState("failed", "raised", "retried"))),
    card("Running tasks", taskTable(longestFirst(inState("running")))),
    card("Slowest tasks", taskTable(inState("done").slice(0, SLOWEST_SHOWN))),
    card("Output", stream(output, "stdout"), stream(output, "stderr")),
    card("Files", fileTable(files, job, isReport)),
  ];
}

function taskTable(tasks) {
  return table(tasks, (task) => `${taskId(task)} ${task.peer}`, {
    Task: (task) => taskName(task.function, task.stage, task.index),
    Arguments: (task) => task.arguments && h("code", task.arguments),
    Machine: (task) => task.machine,
    Time: (task) => formatDuration(task.seconds),
    CPU: (task) => task.cpu_s && formatDuration(task.cpu_s),
    Memory: (task) => task.peak_bytes && formatSize(task.peak_bytes),
  });
}

/** Return the failed runs of tasks, with the final failures first. */
function failures(job, runs) {
  // An ended job has whole tracebacks, even if its leader recorded no trace.
  const tracebacks = new Map(Object.entries(job.errors ?? {}));
  const final = runs.filter((task) => task.state === "failed");
  for (const [id, error] of tracebacks) {
    const [stage, index] = id.split(":");
    if (!final.some((task) => taskId(task) === id))
      final.push({ stage, index, error, state: "failed" });
  }
  return [...final, ...runs.filter((task) => task.state !== "failed")].map((task, position) => {
    const error = (task.state === "failed" && tracebacks.get(taskId(task))) || task.error;
    return h(
      "details",
      { "data-key": `${taskId(task)} ${task.peer}`, ...(position === 0 && { open: "" }) },
      h(
        "summary",
        h("strong", taskName(task.function, task.stage, task.index)),
        task.machine && ` on ${task.machine} `,
        task.state === "retried" && h("span.badge.plain", "ran again"),
        task.arguments && h("code", task.arguments),
      ),
      h("pre", error),
    );
  });
}

function stream(output, name) {
  const skipped = output[`${name}_skipped`];
  // Terminals show these sequences as colours, but here they would be noise.
  const text = output[name].replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "");
  return (
    text &&
    h(
      "div",
      { "data-key": name },
      h(
        "h3.faint",
        name,
        skipped > 0 && `, without its first ${formatSize(skipped)} (see grid logs)`,
      ),
      h("div.tail", { tabindex: 0, role: "region", "aria-label": name }, h("pre", text)),
    )
  );
}

function fileTable({ files, total }, job, isReport) {
  const download = ({ name }) => button(name, "download", { class: "link", "data-name": name });
  const command = h("code", `grid result ${job.id.slice(0, 8)}`);
  return [
    table(files, (file) => file.name, {
      File: isReport ? (file) => file.name : download,
      Size: (file) => formatSize(file.size),
    }),
    total > (isReport ? 0 : files.length) &&
      h("p.faint", `To get ${total > 1 ? `all ${plural(total, "file")}` : "it"}, run `, command),
  ];
}
