// Lays out the timeline from top to bottom. The layout does not depend on the zoom.
//
// The timeline is a list of *blocks*: one for the script, and one for each machine's lane. A block
// has a heading with its facts, and below that its *rows*. A row shows spans in one `style`, for
// which paint.js has a function. All lengths are CSS pixels.
"use strict";

const AXIS_HEIGHT = 26;
const LINE_HEIGHT = 22;
const LABELLED_HEIGHT = 18; // A row of this height has room for text in its bars.
const QUIET_HEIGHT = 12;
// The rows of workers share this height. Each machine gets at least the second one.
const WORKERS_HEIGHT = 520;
const MACHINE_HEIGHT_MIN = 24;
// With more machines than this, the quiet rows shrink to lines.
const ROOMY_LANES_MAX = 8;

/** Return the blocks and all their rows, with their positions, and the height of the whole. */
function layOut(trace, width, measure) {
  const isRoomy = trace.lanes.length <= ROOMY_LANES_MAX;
  const machines = trace.lanes.map((lane) => machineBlock(trace, lane, isRoomy));
  // Among many machines, the notable ones would be out of sight. A live timeline must not jump.
  const isNotable = (block) => block.facts.some((each) => each.isNotable);
  if (!isRoomy && !trace.isLive) machines.sort((a, b) => isNotable(b) - isNotable(a));
  const blocks = [scriptBlock(trace), ...machines];
  let y = AXIS_HEIGHT;
  for (const block of blocks) {
    block.y = y;
    y += 3 + LINE_HEIGHT * placeFacts(block, width, measure);
    block.rows = block.rows.filter((row) => row.spans.length);
    for (const row of block.rows) {
      Object.assign(row, { y, block, key: `${block.key} ${row.label}` });
      row.spans.sort((a, b) => a.start - b.start);
      y += row.height + (row.height >= 6 ? 2 : 0);
    }
    block.bottom = y += isRoomy ? 8 : 4;
  }
  return { blocks, rows: blocks.flatMap((block) => block.rows), height: y };
}

/** Put a block's facts after its name, wrap them to the width, and return the number of lines. */
function placeFacts(block, width, measure) {
  let [x, line] = [clamp(measure(block.name, true) + 16, 84, width / 2), 0];
  block.nameWidth = x - 12;
  for (const each of block.facts) {
    each.width = Math.min(measure(each.text, each.isNotable) + (each.isNotable ? 14 : 0), width);
    if (x + each.width > width) [x, line] = [0, line + 1];
    Object.assign(each, { x, line });
    x += each.width + 16;
  }
  return line + 1;
}

function scriptBlock(trace) {
  const everywhere = (kind) => trace.lanes.flatMap((lane) => ofKind(lane, kind));
  const [leads, alone] = [everywhere("lead"), everywhere("script")];
  const seconds = activeTime(alone);
  const isNotable = trace.isLong(seconds);
  const share = `${percent(seconds / trace.seconds)} of the time`;
  return {
    key: "script",
    name: "The script",
    facts: [
      fact(`${formatDuration(trace.seconds)} in all`),
      alone.length > 0 && fact(`ran alone for ${formatDuration(seconds)}, ${share}`, isNotable),
      leads.length > 1 && fact(`${plural(leads.length - 1, "change")} of leader`),
    ].filter(Boolean),
    rows: [
      { label: "leader", style: "lead", spans: leads, height: LABELLED_HEIGHT },
      { label: "runs alone", style: "alone", spans: alone, height: LABELLED_HEIGHT, isNotable },
    ],
  };
}

function machineBlock(trace, lane, isRoomy) {
  const quiet = isRoomy ? QUIET_HEIGHT : 4;
  const activity = (label, style, { spans, isNotable }) => {
    return { label, style, spans, isNotable, height: isNotable ? LABELLED_HEIGHT + 2 : quiet };
  };
  const rows = [
    activity("installs", "install", transferred(trace, ofKind(lane, "install"))),
    activity("receives", "transfer", lane.received),
    { label: "takes work", style: "marks", spans: ofKind(lane, "steal"), height: quiet },
    ...workerRows(trace, lane),
    { label: "retries", style: "marks", spans: ofKind(lane, "retry"), height: QUIET_HEIGHT },
    activity("sends", "transfer", lane.sent),
    {
      label: "memory",
      style: "memory",
      spans: ofKind(lane, "memory"),
      height: isRoomy ? QUIET_HEIGHT + 4 : quiet,
    },
  ];
  return { key: `${lane.peer} ${lane.offset}`, name: lane.name, facts: lane.facts, lane, rows };
}

function workerRows(trace, lane) {
  const tracks = [...groupBy(ofKind(lane, ...WORK), (span) => span.track)].sort(
    ([a], [b]) => a - b,
  );
  const room = Math.max(WORKERS_HEIGHT / trace.lanes.length, MACHINE_HEIGHT_MIN);
  const height = clamp(Math.floor(room / tracks.length), 2, LABELLED_HEIGHT + 4);
  return tracks.map(([track, spans]) => ({
    label: `worker ${track + 1}`,
    style: "work",
    spans,
    height: spans.some((span) => span.isNotable) ? Math.max(height, LABELLED_HEIGHT) : height,
  }));
}
