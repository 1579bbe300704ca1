// Paints the timeline on its canvas.
//
// The canvas is only as high as the window, and blocks that are out of sight are skipped. The time
// for a redraw therefore does not grow with the number of machines. Colours come from page.css.
"use strict";

const FONT = "12px system-ui, sans-serif";
const BOLD_FONT = `600 ${FONT}`;
const GUTTER = 84; // The rows' labels stand left of this position.
const TICK_GAP_MIN = 70;
const LABEL_WIDTH_MIN = 56;

/** One redraw. `view` has the period `from` and `to`, `width`, `height` and the `scroll` offset. */
class Painter {
  constructor(context, trace, layout, view) {
    Object.assign(this, { context, trace, layout, view });
    this.scale = (view.width - GUTTER) / (view.to - view.from);
    this.style = getComputedStyle(context.canvas);
    this.colours = new Map();
  }

  /** Paint everything, with a frame around the span that is `chosen` as {row, span}, if any. */
  paint(chosen) {
    const { context, layout, view } = this;
    const isInSight = (block) => block.bottom > view.scroll && block.y < view.scroll + view.height;
    const blocks = layout.blocks.filter(isInSight);
    context.textBaseline = "middle";
    this.box("card", 0, 0, view.width, view.height);
    context.save();
    context.translate(0, -view.scroll);
    for (const block of blocks) this.block(block);
    if (chosen) this.frame("text", chosen.row, chosen.span);
    context.restore();
    this.filling = this.font = null; // The context has forgotten both.
    this.axis();
  }

  // ---- the parts ----

  /** Return round times that are at least TICK_GAP_MIN apart, and the step between them. */
  ticks() {
    const least = TICK_GAP_MIN / this.scale;
    const unit = [3600, 60].find((size) => least > size / 2) ?? 1;
    const power = 10 ** Math.floor(Math.log10(least / unit));
    const step = unit * power * [1, 2, 5, 10].find((factor) => unit * power * factor >= least);
    const first = Math.ceil(this.view.from / step);
    const length = Math.floor(this.view.to / step) - first + 1;
    return { step, times: Array.from({ length }, (_, index) => (first + index) * step) };
  }

  axis() {
    const { step, times } = this.ticks();
    this.box("card", 0, 0, this.view.width, AXIS_HEIGHT);
    this.box("line", 0, AXIS_HEIGHT - 1, this.view.width, 1);
    this.text("faint", ["time"], 0, 12, GUTTER);
    for (const time of times) {
      const x = Math.round(this.x(time));
      this.box("faint", x, 6, 1, AXIS_HEIGHT - 6);
      this.text("faint", [formatMoment(time, step)], x + 5, 12, this.view.width - x - 5);
    }
  }

  block(block) {
    this.box("line", 0, block.bottom - 1, this.view.width, 1);
    this.heading(block);
    if (!block.rows.length) return;
    const top = block.rows[0].y;
    const height = block.bottom - top - 1;
    this.backdrop(top, height);
    this.leaderChanges(top, height);
    for (const row of block.rows) {
      const { from, to } = this.view;
      this[row.style](
        row,
        row.spans.filter((span) => span.end >= from && span.start <= to),
      );
      if (row.height < QUIET_HEIGHT - 2) continue;
      this.text(row.isNotable ? "text" : "faint", [row.label], 0, row.y + row.height / 2, GUTTER);
    }
    if (block.lane?.isCut) this.cut(block.lane, top, height);
  }

  heading(block) {
    const middle = block.y + 2 + LINE_HEIGHT / 2;
    this.text("text", shortenings(block.name), 0, middle, block.nameWidth, BOLD_FONT);
    for (const { text, isNotable, x, line, width } of block.facts) {
      const y = middle + line * LINE_HEIGHT;
      if (isNotable) {
        this.fill("notable");
        this.context.beginPath();
        this.context.roundRect(x, y - 9, width, 18, 9);
        this.context.fill();
        this.text("on-bar", shortenings(text), x + 7, y, width - 13, BOLD_FONT);
      } else this.text("faint", shortenings(text), x, y, width + 1);
    }
  }

  /** Paint the grid lines, and shade the notable periods in which a lane waits for the script. */
  backdrop(top, height) {
    const alone = this.layout.blocks[0].rows.find((row) => row.style === "alone");
    for (const span of alone?.isNotable ? alone.spans : []) {
      const [x, width] = this.extent(span);
      if (width >= 3 && busyShare(span) > 0.9) this.box("notable-wash", x, top, width, height);
    }
    for (const time of this.ticks().times)
      this.box("rule", Math.round(this.x(time)), top, 1, height);
  }

  leaderChanges(top, height) {
    const leads = this.layout.blocks[0].rows.find((row) => row.style === "lead");
    for (const span of leads?.spans.slice(1) ?? []) {
      const x = Math.round(this.x(span.start));
      for (let y = top; x >= GUTTER && y < top + height; y += 7) this.box("text", x - 1, y, 2, 4);
    }
  }

  /** Mark the time after a machine's last record, which must not look as if it had been idle. */
  cut(lane, top, height) {
    const [x, width] = this.extent({ start: lane.until, end: this.view.to });
    if (lane.until > this.view.to) return;
    this.box("unknown", x, top, width, height);
    this.box("bad", x, top, 2, height);
    const texts = [`${lane.name} went away here, and its record ends`, "went away", "gone"];
    this.text("text", texts, x + 10, top + height / 2, width - 12);
  }

  // ---- the styles of rows ----

  work(row, spans) {
    for (const span of spans) {
      const colour = this.trace.functions.get(span.name)?.colour ?? "quiet";
      const isLost = span.kind === "stopped" || (span.kind === "running" && !this.trace.isLive);
      const [x, width] = this.bar(colour, row, span, isLost ? 0.3 : busyShare(span));
      if (span.isNotable) this.frame("notable-line", row, span);
      if (width >= LABEL_WIDTH_MIN)
        this.label(row, x, width, workLabels(span, isLost), span.isNotable);
    }
    for (const span of spans) if (span.failed) this.cross(this.x(span.end), row.y + row.height / 2);
  }

  lead(row, spans) {
    for (const span of spans) {
      this.label(row, ...this.bar("quiet", row, span), [`${span.machine} leads`, span.machine]);
    }
  }

  alone(row, spans) {
    this.activity(row, spans, (run) => {
      const time = formatDuration(activeTime(run));
      return [`the script runs alone for ${time}, with no tasks`, `script alone, ${time}`, time];
    });
  }

  install(row, spans) {
    this.activity(row, spans, () => ["installs packages"]);
  }

  transfer(row, spans) {
    this.activity(row, spans, (run) => {
      const text = transferText(
        sum(run, (span) => span.size),
        activeTime(run),
      );
      // A machine's sends may be the spans in which the leader fetched its results.
      const isSend = row.spans === row.block.lane.sent.spans;
      const ends = new Set(run.map((span) => (isSend ? span.machine : span.peer?.name)));
      const [end] = ends;
      const isKnown = ends.size === 1 && end && end !== row.block.name;
      const way = isKnown ? `${isSend ? "to" : "from"} ${end}` : "over the network";
      return [`${row.label} ${text} ${way}`, text, text.split(" at ").pop()];
    });
  }

  /** Paint spans as bars, and give each run of bars that touch one label, from `labelsOf(run)`. */
  activity(row, spans, labelsOf) {
    const runs = [];
    for (const span of spans) {
      const slim = row.isNotable || row.height !== QUIET_HEIGHT ? row : { y: row.y + 3, height: 6 };
      const [x, width] = this.extent(span);
      this.box(row.isNotable ? "notable" : "quiet", x, slim.y, width, slim.height, busyShare(span));
      const run = runs.at(-1);
      if (!run || x > run.right + 2) runs.push({ x, right: x + width, spans: [span] });
      else {
        run.spans.push(span);
        run.right = Math.max(run.right, x + width);
      }
    }
    for (const { x, right, spans } of runs) {
      if (right - x >= LABEL_WIDTH_MIN)
        this.label(row, x, right - x, labelsOf(spans), row.isNotable);
    }
  }

  marks(row, spans) {
    const inset = row.height / 4;
    for (const span of spans) {
      const colour = span.kind === "retry" ? "bad" : "mark";
      this.box(colour, this.extent(span)[0], row.y + inset, 2, row.height - 2 * inset);
    }
  }

  memory(row, spans) {
    const full = this.trace.memoryScale;
    const bottom = row.y + row.height;
    for (const span of spans) {
      const [x, width] = this.extent(span);
      const height = Math.max(1, (row.height * span.size) / full);
      this.box("unknown", x, bottom - height, width, height);
      this.box("mark", x, bottom - height, width, 1);
    }
  }

  // ---- shapes ----

  x(time) {
    return GUTTER + (time - this.view.from) * this.scale;
  }

  /** Return the position and width of a span's visible part, in whole pixels, which paint fast. */
  extent(span) {
    const left = Math.round(clamp(this.x(span.start), GUTTER, this.view.width));
    const right = Math.round(clamp(this.x(span.end), GUTTER, this.view.width));
    return [left, Math.max(right - left, 1)];
  }

  /** Choose a colour by its name in page.css. Reading or setting one is slow, and so avoided. */
  fill(name) {
    if (name === this.filling) return;
    if (!this.colours.has(name)) this.colours.set(name, this.style.getPropertyValue(`--${name}`));
    this.context.fillStyle = this.colours.get(name);
    this.filling = name;
  }

  /** Fill a rectangle. It is fainter if its span was busy for only a share of its time. */
  box(colour, x, y, width, height, share = 1) {
    this.fill(colour);
    if (share < 0.95) this.context.globalAlpha = 0.2 + 0.8 * share;
    this.context.fillRect(x, y, width, height);
    if (share < 0.95) this.context.globalAlpha = 1;
  }

  bar(colour, row, span, share = 1) {
    const [x, width] = this.extent(span);
    // A gap tells neighbours apart, if they are wide enough to spare it.
    this.box(colour, x, row.y, width > 5 && row.height > 5 ? width - 1 : width, row.height, share);
    this.isPale = share < 0.6;
    return [x, width];
  }

  frame(colour, row, span) {
    const [x, width] = this.extent(span);
    for (const y of [row.y - 1, row.y + row.height - 1]) this.box(colour, x - 1, y, width + 1, 2);
    for (const left of [x - 1, x + width - 2]) this.box(colour, left, row.y, 2, row.height);
  }

  cross(x, y) {
    if (x > this.view.width + 1) return;
    const left = clamp(x - 6, GUTTER, this.view.width - 12);
    this.box("bad", left, y - 6, 12, 12);
    this.text("card", ["×"], left + 6, y, 14, BOLD_FONT, "center");
  }

  label(row, x, width, texts, isBold = false) {
    if (row.height < LABELLED_HEIGHT - 4) return;
    const isOnColour = row.style === "work" ? !this.isPale : row.isNotable;
    const y = row.y + row.height / 2;
    this.text(
      isOnColour ? "on-bar" : "text",
      texts,
      x + 5,
      y,
      width - 9,
      isBold ? BOLD_FONT : FONT,
    );
  }

  /** Write the first of `texts` that fits into `room`, or none. */
  text(colour, texts, x, y, room, font = FONT, align = "left") {
    const { context } = this;
    if (font !== this.font) context.font = this.font = font;
    for (const text of texts) {
      if (context.measureText(text).width > room) continue;
      this.fill(colour);
      context.textAlign = align;
      context.fillText(text, x, y + 1);
      return;
    }
  }
}

const busyShare = (span) => (span.end > span.start ? span.busy / (span.end - span.start) : 1);

/** Yield a text, and then ever shorter beginnings of it. */
function* shortenings(text) {
  yield text;
  for (let length = Math.min(text.length - 2, 100); length > 0; length -= 2) {
    yield `${text.slice(0, length)}…`;
  }
}

function workLabels(span, isLost) {
  const time = formatDuration(span.busy / Math.max(span.count, 1));
  if (span.count > 1) {
    const each = `${formatCount(span.count)} × ${time}`;
    return [`${span.name}, ${each}`, each];
  }
  if (span.isSpare)
    return [`a spare copy of ${spanName(span)}, stopped after ${time}`, "spare copy"];
  const state = isLost ? " and unfinished" : span.kind === "running" ? " so far" : "";
  const long = `${spanName(span)}, ${time}${state}`;
  const short = [`task ${spanId(span)}, ${time}`, time];
  return span.isNotable ? [`a single ${long}`, long, ...short] : [long, ...short];
}
