// Builds the page of one job, apart from its timeline. A report shows the same page, without the
// buttons, since it has no server.
"use strict";

const SLOWEST_SHOWN = 10;

/** Return the part above the timeline, for the JSON of cli/ui/job_view.py. */
function jobHead({ job, row, retry, lines, advice, missing, lanes }, isReport) {
  const facts = [
    `Submitted ${formatDate(job.submitted_s)} by ${row.by}`,
    row.time_queued && `${row.time_queued} in the queue`,
    row.time && (isLive(job) ? `started ${row.time} ago` : `took ${row.time}`),
    job.exit_code && `exit status ${job.exit_code}`,
    `id ${job.id.slice(0, 8)}`,
  ];
  const line = ({ text, style }) => h(style === "yellow" ? "li.warning" : "li", sentence(text));
  const jobArguments = row.arguments && h("code", row.arguments);
  const attempt = (words, id) => {
    const link = h("a", isReport ? {} : { href: `#job=${encodeURIComponent(id)}` }, id.slice(0, 8));
    return [` · ${words} `, link];
  };
  const attempts = [
    job.reuses && attempt("retry of", job.reuses),
    retry && attempt("retried as", retry),
  ];
  const isUntraced = !missing && !lanes.length && job.state !== "pending";
  return [
    h(
      "div.heading",
      h(
        "div",
        h("div.title", h("h1", row.name), jobArguments, stateBadge(row)),
        h("p.faint", facts.filter(Boolean).join(" · "), attempts),
      ),
      isLive(job) && !isReport && button("Cancel job", "askToCancel", { class: "danger" }),
    ),
    job.error && notice("bad", sentence(job.error)),
    lines.length > 0 && h("ul.card.reasons", lines.map(line)),
    advice && notice("warn", h("strong", "Where the time went: "), advice),
    missing && notice("plain", sentence(missing)),
    isUntraced && notice("plain", "No machine has recorded anything for this job."),
  ];
}

/** Return the part below the timeline. */
function jobBody({ view, output, files }, isReport) {
  const { job, tasks, task_counts: counts } = view;
  const inState = (...states) => tasks.filter((task) => states.includes(task.state));
  const longestFirst = (some) => some.sort((a, b) => b.seconds - a.seconds);
  const stages = table(job.stages, (stage) => stage.index, {
    Stage: (stage) => String(stage.index),
    Function: (stage) => stage.name,
    Tasks: progressOf,
  });
  const command = `grid tasks ${job.id.slice(0, 8)}`;
  const failed = failures(job, inState("failed", "raised", "retried"));
  // The stages also count the failures for which no machine has kept a record.
  const finalCount = Math.max(counts.failed ?? 0, sum(job.stages, (stage) => stage.failed));
  const failedCount = finalCount + (counts.raised ?? 0) + (counts.retried ?? 0);
  const running = longestFirst(inState("running"));
  const slowest = inState("done").slice(0, SLOWEST_SHOWN);
  const doneCount = sum(job.stages, (stage) => stage.done);
  const commands = (output.commands ?? []).map(({ name, text, arguments: words }) =>
    outputBox(`running command ${name}`, words && [" ", h("code", words)], text),
  );
  const slowestNote = cutNote(slowest.length, doneCount, `${command} --slowest`);
  return [
    card("Stages", stages),
    card("Failed tasks", failed, cutNote(failed.length, failedCount, `${command} --failed`)),
    card("Running tasks", taskTable(running), cutNote(running.length, counts.running, command)),
    card("Slowest tasks", taskTable(slowest), slowestNote),
    card("Output", stream(output, "stdout"), stream(output, "stderr"), commands),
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
      h("pre", asOnTerminal(error)),
    );
  });
}

/** Return output without its colour codes, and with only the latest state of each progress bar. */
function asOnTerminal(output) {
  const lines = output.replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "").split("\n");
  return lines.map((line) => line.split("\r").findLast(Boolean) ?? "").join("\n");
}

function stream(output, name) {
  const skipped = output[`${name}_skipped`];
  const note = skipped > 0 && `, without its first ${formatSize(skipped)} (see grid logs)`;
  return outputBox(name, note, output[name]);
}

function outputBox(name, note, output) {
  const text = asOnTerminal(output);
  return (
    text &&
    h(
      "div",
      { "data-key": name },
      h("h3.faint", name, note),
      h("div.tail", { tabindex: 0, role: "region", "aria-label": name }, h("pre", text)),
    )
  );
}

function fileTable({ files, total }, job, isReport) {
  const download = ({ name }) => button(name, "download", { class: "link", "data-name": name });
  const command = `grid result ${job.id.slice(0, 8)}`;
  const which = total > 1 ? `all ${plural(total, "file")}` : "it";
  return [
    table(files, (file) => file.name, {
      File: isReport ? (file) => file.name : download,
      Size: (file) => formatSize(file.size),
    }),
    cutNote(files.length, total, command),
    isReport && total > 0 && h("p.faint", `To get ${which}, run `, h("code", command)),
  ];
}
