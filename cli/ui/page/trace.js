// Reads a job's trace, and sums up what each machine did.
//
// A trace has a *lane* for each machine, and a lane has *spans*, which are periods of one activity.
// grid/protocol/reports/trace.py defines them. Here, all times are seconds since the job began.
//
// A lane's summary is a list of *facts*. A fact is *notable* if it may explain why the job is slow.
// The timeline draws notable things large and in amber, and all others small and in grey.
"use strict";

// An activity is notable if it takes this share of the job's time, and at least this long.
const NOTABLE_SHARE = 0.25;
const NOTABLE_S = 2;
// Shorter transfers consist mostly of round trips, and so say nothing about the link.
const TRANSFER_MIN_S = 0.25;
// A long task is notable if it takes this many times as long as the mean of its function.
const SLOW_TASK_RATIO = 4;
const FUNCTION_COLOURS = 6;
// All memory curves share one scale. It has a minimum, so that small workers look small.
const MEMORY_SCALE_MIN = 256 << 20;

const WORK = ["tasks", "running", "stopped"];
// This uses `concat`, which is many times as fast as `flatMap`.
const ofKind = (lane, ...kinds) => [].concat(...kinds.map((kind) => lane.spans.get(kind) ?? []));
const spanName = (span) => `task ${spanId(span)}${span.name && ` (${span.name})`}`;
const spanId = (span) => `${span.stage}:${span.first}`;
const taskId = (task) => `${task.stage}:${task.index}`;

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (groups.has(key)) groups.get(key).push(item);
    else groups.set(key, [item]);
  }
  return groups;
}

/** Return the trace in the JSON of cli/ui/job_view.py, with its sums. */
function readTrace(view) {
  const trace = { seconds: Math.max(view.seconds, 0.001), tasks: view.tasks };
  trace.isLive = isLive(view.job);
  trace.isLong = (seconds) => seconds >= Math.max(NOTABLE_S, NOTABLE_SHARE * trace.seconds);
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  trace.lanes = view.lanes.map(readLane).sort(byName);
  dropWaitingLeaders(trace);
  for (const lane of trace.lanes) dropQueueTime(lane);
  trace.functions = sumFunctions(trace.lanes);
  const peakOf = (lane) => largest(ofKind(lane, "memory"), (span) => span.size);
  trace.memoryScale = Math.max(largest(trace.lanes, peakOf), MEMORY_SCALE_MIN);
  markSpares(trace);
  const fetched = groupBy(
    trace.lanes.flatMap((lane) => ofKind(lane, "results")),
    (span) => span.peer.id,
  );
  // The lanes of a running job arrive at different times, so each may lag a little.
  const lag = trace.isLive ? view.stale_s : 0;
  for (const lane of trace.lanes) {
    lane.isCut = isOpen(lane) && lane.until < trace.seconds - lag;
    lane.sent = transferred(trace, sendsOf(lane, fetched.get(lane.peer) ?? []));
    lane.received = transferred(trace, ofKind(lane, "download", "results"));
    addLongTasks(trace, lane);
    lane.facts = [...workFacts(trace, lane), ...resourceFacts(trace, lane)].filter(Boolean);
  }
  return trace;
}

function readLane({ peer, name, offset_s: offset, until_s: until, peers, functions, spans }) {
  const read = spans.map((fields) => {
    const [kind, track, start, end, busy, count, size, cpu, wait, failed, fn, stage, first] =
      fields;
    return {
      kind,
      track,
      count,
      size,
      failed,
      stage,
      first,
      start: offset + start / 1e6,
      end: offset + end / 1e6,
      busy: busy / 1e6,
      cpu: cpu / 1e6,
      wait: wait / 1e6,
      name: functions[fn]?.[0] ?? "",
      machine: name,
      peer: peers[track], // For work, the track is a worker and this means nothing.
    };
  });
  const lane = { peer, name, offset, until, spans: groupBy(read, (span) => span.kind) };
  lane.functions = functions.map(([name, tasks, busy]) => ({ name, tasks, busy: busy / 1e6 }));
  return lane;
}

/** Remove what a machine did while the job was in the queue, which is before the time 0. */
function dropQueueTime(lane) {
  if (lane.offset >= 0) return;
  for (const [kind, spans] of lane.spans) {
    const later = spans.filter((span) => span.end > 0);
    for (const span of later.filter((span) => span.start < 0)) {
      Object.assign(span, { start: 0, busy: Math.min(span.busy, span.end) });
    }
    if (later.length) lane.spans.set(kind, later);
    else lane.spans.delete(kind);
  }
}

/** Return true if a record ends in the middle of an activity. Others end because all was done. */
const isOpen = (lane) =>
  lane.spans.has("running") || ofKind(lane, "lead").some((span) => span.end >= lane.until);

/**
 * Remove the leaders that have passed the job on before it began to run, as its submitter does for
 * the machine with room. They ran nothing, and their successors took over from no one.
 */
function dropWaitingLeaders(trace) {
  const everywhere = (...kinds) => trace.lanes.flatMap((lane) => ofKind(lane, ...kinds));
  const begun = everywhere("script", ...WORK).reduce(
    (first, span) => Math.min(first, span.start),
    Infinity,
  );
  const early = everywhere("lead").filter((span) => span.start <= begun);
  const since = Math.max(...early.map((span) => span.start));
  for (const lane of trace.lanes) {
    const leads = ofKind(lane, "lead").filter((span) => span.start >= since);
    if (leads.length) lane.spans.set("lead", leads);
    else lane.spans.delete("lead");
  }
  trace.lanes = trace.lanes.filter((lane) => lane.spans.size > 0);
}

/** Return the sums for each function by its name. Those that took longest get a colour each. */
function sumFunctions(lanes) {
  const groups = groupBy(
    lanes.flatMap((lane) => lane.functions),
    (each) => each.name,
  );
  const functions = [...groups].map(([name, parts]) => ({
    name,
    tasks: sum(parts, (part) => part.tasks),
    busy: sum(parts, (part) => part.busy),
  }));
  const longest = [...functions].sort((a, b) => b.busy - a.busy).slice(0, FUNCTION_COLOURS);
  // Colours are given in the order of appearance, so that they stay while the job runs.
  functions.filter((each) => longest.includes(each)).forEach((each, i) => (each.colour = `f${i}`));
  return new Map(functions.map((each) => [each.name, each]));
}

/** An idle machine repeats a slow task of another. Mark the copies that have lost that race. */
function markSpares(trace) {
  const done = trace.tasks.filter((task) => task.state === "done");
  const starts = new Map(done.map((task) => [taskId(task), task.start_s]));
  for (const span of trace.lanes.flatMap((lane) => ofKind(lane, "stopped"))) {
    span.isSpare = !span.failed && starts.get(spanId(span)) < span.end;
  }
}

/** Give a long task a span of its own, if its worker reported it together with short ones. */
function addLongTasks(trace, lane) {
  const spans = ofKind(lane, "tasks");
  for (const task of trace.tasks) {
    if (task.state !== "done" || task.peer !== lane.peer || !trace.isLong(task.seconds)) continue;
    const during = task.start_s + task.seconds / 2;
    const isAround = (span) => span.track === task.row && span.start < during && during < span.end;
    const whole = spans.find(isAround);
    if (!(whole?.count > 1)) continue;
    const start = Math.max(whole.start, task.start_s);
    const own = { name: task.function, stage: task.stage, first: task.index, cpu: task.cpu_s };
    const period = { start, end: start + task.seconds, busy: task.seconds };
    lane.spans.get("tasks").push({ ...whole, ...own, ...period, count: 1, failed: 0 });
  }
}

/** Return the time in which at least one of the spans was active. */
function activeTime(spans) {
  let [covered, reached] = [0, 0];
  for (const span of [...spans].sort((a, b) => a.start - b.start)) {
    covered += Math.max(0, span.end - Math.max(span.start, reached));
    reached = Math.max(reached, span.end);
  }
  return Math.min(
    covered,
    sum(spans, (span) => span.busy),
  );
}

/**
 * Return the spans in which a lane sent results. The lane itself knows only what it has offered,
 * and a leader leaves out large results that it no longer needs. Its spans thus have the true rate.
 */
function sendsOf(lane, fetched) {
  const offered = ofKind(lane, "upload");
  const own = fetched.filter(
    (span) => span.end >= Math.max(lane.offset, 0) && !(lane.isCut && span.start > lane.until),
  );
  return activeTime(own) > activeTime(offered) / 2 ? own : offered;
}

function transferred(trace, spans) {
  // An upload includes the wait for the job's log, and so says nothing about its link.
  const slow = spans.filter(
    (span) => span.kind !== "upload" && span.busy >= (span.count || 1) * TRANSFER_MIN_S,
  );
  const isNotable = trace.isLong(activeTime(slow));
  return { spans, size: sum(spans, (span) => span.size), seconds: activeTime(spans), isNotable };
}

/** Return words such as "48 MiB at 20 Mbit/s". The size of a transfer is known once it ends. */
function transferText(size, seconds) {
  if (!size) return `for ${formatDuration(seconds)}`;
  return `${formatSize(size)} at ${formatRate(size / Math.max(seconds, 1e-6))}`;
}

/** Return the facts about a lane's tasks, and mark the span of a notably slow task. */
function workFacts(trace, lane) {
  const work = ofKind(lane, ...WORK);
  const long = work.filter((span) => span.count <= 1 && !span.isSpare && trace.isLong(span.busy));
  const slow = long.sort((a, b) => b.busy - a.busy).find((span) => isSlow(trace, span));
  if (slow) slow.isNotable = true;
  // One slow task must not make its whole machine look slow, so the mean is taken without it.
  const ended = slow?.kind === "tasks" ? [slow] : [];
  const tasks = sum(lane.functions, (each) => each.tasks);
  const busy = sum(lane.functions, (each) => each.busy) - sum(ended, (span) => span.busy);
  const failed = sum(work, (span) => span.failed);
  const pace =
    tasks > ended.length &&
    `${formatDuration(busy / (tasks - ended.length))} per ${ended.length ? "other " : ""}task`;
  const verb = ended.length ? "took" : "ran for";
  return [
    fact(plural(tasks, "task")),
    pace && fact(pace),
    slow && fact(`one task ${verb} ${formatDuration(slow.busy)}`, true),
    failed > 0 && fact(`${formatCount(failed)} failed`),
  ];
}

/** Return true if a single task took much longer than the function's other tasks. */
function isSlow(trace, span) {
  const all = trace.functions.get(span.name);
  const own = span.kind === "tasks" ? 1 : 0;
  if (!all || all.tasks <= own) return true;
  return span.busy >= (SLOW_TASK_RATIO * (all.busy - own * span.busy)) / (all.tasks - own);
}

function resourceFacts(trace, lane) {
  const peak = largest(ofKind(lane, "memory", ...WORK), (span) => span.size);
  const install = activeTime(ofKind(lane, "install"));
  const transfer = (verb, { size, seconds, isNotable }) => {
    const text = `${verb} ${transferText(size, seconds)}`;
    if (isNotable) return fact(`${text}, ${percent(seconds / trace.seconds)} of the time`, true);
    // The duration of a small transfer says nothing about the link's rate.
    return size >= 1 << 20 && fact(text);
  };
  return [
    peak > 0 && fact(`peak memory ${formatSize(peak)}`),
    transfer("sent", lane.sent),
    transfer("received", lane.received),
    trace.isLong(install) && fact(`installed packages for ${formatDuration(install)}`, true),
  ];
}

function fact(text, isNotable = false) {
  return { text, isNotable };
}

/** Return the lines that describe a span in detail. The first is their title. */
function describe(trace, lane, span) {
  const peer = span.peer?.name;
  const from = peer ? ` from ${peer}` : "";
  const moved = transferText(span.size, span.busy);
  const titles = {
    lead: `${span.machine} led the job`,
    script: "The script ran alone, with no task for any machine",
    install: "Installed the job's packages",
    steal: `Took ${plural(span.count, "task")}${from}`,
    retry: `Queued ${plural(span.count, "failed task")}${from} again`,
    download: `Received code, arguments or files${from}: ${moved}`,
    results: `Received results${from}: ${moved}`,
    upload: `Sent results: ${moved}`,
    memory: `${spanName(span)} used ${formatSize(span.size)}`,
  };
  const length = span.end - span.start;
  const period = length > 0 ? ` for ${formatDuration(length)}` : "";
  const when = `On ${span.machine} at ${formatMoment(span.start, 0.01)}${period}`;
  const share =
    span.busy < 0.95 * length && `Active for ${percent(span.busy / length)} of that time`;
  if (!WORK.includes(span.kind)) return [titles[span.kind], when, share].filter(Boolean);
  const [title, ...more] = describeWork(trace, lane, span);
  return [title, when, share, ...more].filter(Boolean);
}

function describeWork(trace, lane, span) {
  const isSpan = (task) => taskId(task) === spanId(span) && task.peer === lane.peer;
  const task = span.count <= 1 && trace.tasks.find(isSpan);
  const each = formatDuration(span.busy / span.count);
  const states = { running: ", which had not ended", stopped: ", which was stopped", tasks: "" };
  return [
    span.count > 1
      ? `${plural(span.count, "task")} from ${spanName(span)}, ${each} each`
      : spanName(span) + states[span.kind],
    task?.arguments && `Arguments: ${task.arguments}`,
    span.cpu > 0 && `CPU time: ${formatDuration(span.cpu)}`,
    span.size > 0 && `Peak memory: ${formatSize(span.size)}`,
    span.wait > 0 && `Waited for a worker: ${formatDuration(span.wait)}`,
    span.failed > 0 && `${formatCount(span.failed)} failed`,
  ];
}
