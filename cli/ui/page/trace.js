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
const NOTABLE_S = 1;
// A task or a machine is notable if it takes this many times as long as the others.
const SLOW_TASK_RATIO = 4;
const SLOW_MACHINE_RATIO = 2;
// A task's memory is notable if it doubles, and grows by this much.
const GROWTH_BYTES = 128 << 20;
const FUNCTION_COLOURS = 6;

const WORK = ["tasks", "running", "stopped"];
const ofKind = (lane, ...kinds) => kinds.flatMap((kind) => lane.spans.get(kind) ?? []);
const spanName = (span) => taskName(span.name, span.stage, span.first);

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
  trace.lanes = view.lanes.map(readLane);
  trace.functions = sumFunctions(trace.lanes);
  // The lanes of a running job arrive at different times, so each may lag a little.
  const lag = trace.isLive ? view.stale_s : 0;
  for (const lane of trace.lanes) {
    lane.isCut = lane.isOpen && lane.until < trace.seconds - lag;
    lane.sent = transferred(trace, ofKind(lane, "upload"));
    lane.received = transferred(trace, ofKind(lane, "download", "results"));
    lane.growth = growthOf(lane);
    lane.facts = [...workFacts(trace, lane), ...resourceFacts(trace, lane)].filter(Boolean);
  }
  return trace;
}

function readLane({ peer, name, offset_s: offset, until_s: until, peers, functions, spans }) {
  const read = spans.map((fields) => {
    const [kind, track, start, end, busy, count, size, cpu, wait, failed, fn, stage, first] = fields;
    return {
      kind, track, count, size, failed, stage, first,
      start: offset + start / 1e6,
      end: offset + end / 1e6,
      busy: busy / 1e6,
      cpu: cpu / 1e6,
      wait: wait / 1e6,
      name: functions[fn]?.[0] ?? "",
      machine: name,
    };
  });
  const lane = { peer, name, offset, until, peers, spans: groupBy(read, (span) => span.kind) };
  lane.functions = functions.map(([name, tasks, busy]) => ({ name, tasks, busy: busy / 1e6 }));
  // A record that ends in the middle of an activity was cut off. Others end because all was done.
  lane.isOpen = lane.spans.has("running") || ofKind(lane, "lead").some((span) => span.end >= until);
  return lane;
}

/** Return the sums for each function by its name. Those that took longest get a colour each. */
function sumFunctions(lanes) {
  const groups = groupBy(lanes.flatMap((lane) => lane.functions), (each) => each.name);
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

/** Return the time in which at least one of the spans was active. */
function activeTime(spans) {
  let [covered, reached] = [0, 0];
  for (const span of [...spans].sort((a, b) => a.start - b.start)) {
    covered += Math.max(0, span.end - Math.max(span.start, reached));
    reached = Math.max(reached, span.end);
  }
  return Math.min(covered, sum(spans, (span) => span.busy));
}

function transferred(trace, spans) {
  const seconds = activeTime(spans);
  return { spans, seconds, size: sum(spans, (span) => span.size), isNotable: trace.isLong(seconds) };
}

/** Return words such as "48 MiB at 20 Mbit/s". The size of a transfer is known once it ends. */
function transferText(size, seconds) {
  if (!size) return `for ${formatDuration(seconds)}`;
  return `${formatSize(size)} at ${formatRate(size / Math.max(seconds, 1e-6))}`;
}

/** Return the largest notable growth of one task's memory as {from, peak, spans}, or null. */
function growthOf(lane) {
  let found = null;
  for (const spans of groupBy(ofKind(lane, "memory"), spanName).values()) {
    const peak = spans.reduce((most, span) => (span.size > most.size ? span : most));
    const from = spans[0].size;
    const isNotable = peak.size - from >= Math.max(GROWTH_BYTES, from);
    // A task that takes its memory at once and keeps it is large, but it does not grow.
    const isGradual = spans.some(({ size }) => size > 1.2 * from && size < 0.8 * peak.size);
    if (isNotable && isGradual && peak.size > (found?.peak.size ?? 0)) found = { from, peak, spans };
  }
  return found;
}

/** Return the facts about a lane's tasks, and mark the span of a notably slow task. */
function workFacts(trace, lane) {
  const single = ofKind(lane, ...WORK).filter((span) => span.count <= 1 && trace.isLong(span.busy));
  const [slow] = single.sort((a, b) => b.busy - a.busy).filter((span) => isSlow(trace, span));
  if (slow) slow.isNotable = true;
  // One slow task must not make its whole machine look slow.
  const without = (each) => {
    const isPart = slow?.kind === "tasks" && slow.name === each.name;
    return isPart ? { ...each, tasks: each.tasks - 1, busy: each.busy - slow.busy } : each;
  };
  const usual = lane.functions.map(without);
  const [tasks, busy] = [sum(usual, (each) => each.tasks), sum(usual, (each) => each.busy)];
  const ratio = slowdown(trace, lane, usual);
  const isSlowMachine = tasks >= 2 && ratio >= SLOW_MACHINE_RATIO && trace.isLong(busy);
  const pace = `${formatDuration(busy / tasks)} per task`;
  const failed = sum(ofKind(lane, ...WORK), (span) => span.failed);
  const verb = slow?.kind === "tasks" ? "took" : "has run for";
  return [
    fact(plural(sum(lane.functions, (each) => each.tasks), "task")),
    tasks > 0 && !isSlowMachine && fact(pace),
    isSlowMachine && fact(`${pace}, ${rounded(ratio)}× as long as on other machines`, true),
    slow && fact(`one task ${verb} ${formatDuration(slow.busy)}`, !lane.growth),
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

/** Return how many times as long a lane's usual tasks took as the same functions did elsewhere. */
function slowdown(trace, lane, usual) {
  let [here, elsewhere] = [0, 0];
  lane.functions.forEach((own, index) => {
    const all = trace.functions.get(own.name);
    if (all.tasks === own.tasks) return;
    here += usual[index].busy;
    elsewhere += (usual[index].tasks * (all.busy - own.busy)) / (all.tasks - own.tasks);
  });
  return elsewhere > 0 ? here / elsewhere : 1;
}

function resourceFacts(trace, lane) {
  const { growth } = lane;
  const peak = largest(ofKind(lane, "memory", ...WORK), (span) => span.size);
  const install = activeTime(ofKind(lane, "install"));
  const transfer = (verb, { size, seconds, isNotable }) => {
    const text = `${verb} ${transferText(size, seconds)}`;
    if (isNotable) return fact(`${text}, ${percent(seconds / trace.seconds)} of the time`, true);
    // The duration of a small transfer says nothing about the link's rate.
    return size >= 1 << 20 && fact(text);
  };
  return [
    growth && fact(`one task's memory grew from ${formatSize(growth.from)} to ${formatSize(peak)}`, true),
    !growth && peak > 0 && fact(`peak memory ${formatSize(peak)}`),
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
  const peer = lane.peers?.[span.track]?.name;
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
  const share = span.busy < 0.95 * length && `Active for ${percent(span.busy / length)} of that time`;
  if (!WORK.includes(span.kind)) return [titles[span.kind], when, share].filter(Boolean);
  const [title, ...more] = describeWork(trace, lane, span);
  return [title, when, share, ...more].filter(Boolean);
}

function describeWork(trace, lane, span) {
  const isSpan = (task) => task.stage === span.stage && task.index === span.first;
  const task = span.count <= 1 && trace.tasks.find((each) => isSpan(each) && each.peer === lane.peer);
  const states = { running: ", which had not ended", stopped: ", which was stopped", tasks: "" };
  return [
    span.count > 1
      ? `${plural(span.count, "task")} from ${spanName(span)}, ${formatDuration(span.busy / span.count)} each`
      : spanName(span) + states[span.kind],
    task?.arguments && `Arguments: ${task.arguments}`,
    span.cpu > 0 && `CPU time: ${formatDuration(span.cpu)}`,
    span.size > 0 && `Peak memory: ${formatSize(span.size)}`,
    span.wait > 0 && `Waited for a worker: ${formatDuration(span.wait)}`,
    span.failed > 0 && `${formatCount(span.failed)} failed`,
  ];
}
