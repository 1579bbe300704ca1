// Connects the timeline to the page: its size, legend, zoom, pointer and keys.
//
// The zoom and the chosen span are kept as times, and not as objects of a trace, so that both
// survive when a newer trace arrives.
"use strict";

const PERIOD_MIN_S = 0.001;
const HEIGHT_MIN = 720; // In a lower window, the page scrolls before the timeline does.
const REACH = 4; // The pointer chooses a span that is at most this many pixels away.

class Timeline {
  constructor() {
    this.plot = byId("plot");
    this.canvas = this.plot.querySelector("canvas");
    this.context = this.canvas.getContext("2d", { alpha: false });
    this.show(null);
    const onResize = () => this.width !== this.plot.clientWidth && this.resize();
    new ResizeObserver(onResize).observe(this.plot);
    addEventListener("resize", () => this.resize());
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.draw());
    this.plot.addEventListener("scroll", () => this.drawSoon());
    this.plot.addEventListener("keydown", (event) => this.onKey(event));
    this.plot.addEventListener("blur", () => this.choose(null));
    this.canvas.addEventListener("wheel", (event) => this.onWheel(event), { passive: false });
    this.canvas.addEventListener("dblclick", (event) => this.zoom(2, this.timeAt(event.offsetX)));
    this.canvas.addEventListener("pointerdown", (event) => this.onPress(event));
    this.canvas.addEventListener("pointermove", (event) => this.onMove(event));
    this.canvas.addEventListener("mouseleave", () => this.choose(null));
  }

  /** Show a job's newest trace. With null, hide the timeline and forget its zoom. */
  show(view) {
    // A job that waits has a leader, but nothing of it runs.
    this.trace = view?.lanes.length && view.job.state !== "pending" ? readTrace(view) : null;
    byId("timeline").hidden = !this.trace;
    if (!this.trace) {
      this.period = this.choice = this.layout = null;
      return;
    }
    this.resize();
    render(byId("legend"), legendOf(this.trace));
    const summary = ({ name, facts }) => `${name}: ${facts.map((each) => each.text).join("; ")}`;
    render(
      byId("summaries"),
      this.layout.blocks.map((block) => h("li", summary(block))),
    );
  }

  resize() {
    if (!this.trace) return;
    const measure = (text, isBold) => {
      this.context.font = isBold ? BOLD_FONT : FONT;
      return this.context.measureText(text).width;
    };
    if (this.layout?.trace !== this.trace || this.width !== this.plot.clientWidth) {
      this.width = this.plot.clientWidth;
      this.layout = { ...layOut(this.trace, this.width, measure), trace: this.trace };
    }
    this.height = Math.min(this.layout.height, Math.max(innerHeight - 120, HEIGHT_MIN));
    byId("extent").style.height = `${this.layout.height}px`;
    this.plot.style.height = this.canvas.style.height = `${this.height}px`;
    this.canvas.width = Math.round(this.width * devicePixelRatio);
    this.canvas.height = Math.round(this.height * devicePixelRatio);
    this.context.scale(devicePixelRatio, devicePixelRatio);
    this.draw();
  }

  get view() {
    const { from, to } = this.period ?? { from: 0, to: this.trace.seconds };
    return { from, to, width: this.width, height: this.height, scroll: this.plot.scrollTop };
  }

  draw() {
    if (!this.trace) return;
    const painter = new Painter(this.context, this.trace, this.layout, this.view);
    const chosen = this.chosen();
    painter.paint(chosen);
    const details = byId("details");
    const lines = chosen ? describe(this.trace, chosen.row.block.lane ?? {}, chosen.span) : [];
    render(
      details,
      lines.map((line) => h("p", line)),
    );
    if (!chosen) return;
    // The details stand below their row, or above it where the window ends.
    const { row, span } = chosen;
    const x = this.choice.x ?? painter.extent(span)[0];
    const top = row.y - this.plot.scrollTop;
    const below = top + row.height + 6;
    const fits = this.plot.getBoundingClientRect().top + below + details.offsetHeight < innerHeight;
    const left = clamp(x, 0, this.width - details.offsetWidth);
    const y = fits ? below : top - details.offsetHeight - 6;
    details.style.left = `${this.plot.offsetLeft + left}px`;
    details.style.top = `${this.plot.offsetTop + y}px`;
  }

  drawSoon() {
    cancelAnimationFrame(this.frame);
    this.frame = requestAnimationFrame(() => this.draw());
  }

  // ---- zooming and panning ----

  timeAt(x) {
    const { from, to } = this.view;
    return from + ((x - GUTTER) / (this.width - GUTTER)) * (to - from);
  }

  /** Show a period. If it is the whole job, the timeline keeps up with the job as that runs. */
  showPeriod(from, length) {
    const start = clamp(from, 0, this.trace.seconds - length);
    this.period = length < this.trace.seconds ? { from: start, to: start + length } : null;
    this.drawSoon();
  }

  /** Magnify by a factor, around a time or else around the chosen span or the middle. */
  zoom(factor, around = this.choice?.time) {
    const { from, to } = this.view;
    const time = clamp(around ?? (from + to) / 2, from, to);
    const length = clamp((to - from) / factor, PERIOD_MIN_S, this.trace.seconds);
    this.showPeriod(time - ((time - from) / (to - from)) * length, length);
  }

  zoomToFit() {
    this.showPeriod(0, this.trace.seconds);
  }

  /** Move to later times, by a share of the visible period. */
  pan(share) {
    const { from, to } = this.view;
    this.showPeriod(from + share * (to - from), to - from);
  }

  // ---- choosing a span ----

  /** Choose the span that is nearest to a time in a row. `x` is the pointer's position. */
  choose(row, time, x) {
    this.choice = row ? { key: row.key, time, x } : null;
    this.drawSoon();
  }

  chosen() {
    const row = this.choice && this.layout.rows.find((each) => each.key === this.choice.key);
    return row ? { row, span: nearest(row.spans, this.choice.time) } : null;
  }

  /** Move the choice by a number of rows and of spans, and bring it into sight. */
  step(down, right) {
    const { rows } = this.layout;
    const { from, to } = this.view;
    const chosen = this.chosen();
    const row = chosen ? (rows[rows.indexOf(chosen.row) + down] ?? chosen.row) : rows[0];
    if (!row) return;
    let span = nearest(row.spans, chosen ? this.choice.time : from);
    if (chosen && right) {
      // Spans at the same time can't be told apart, so the choice moves past them.
      const later = row.spans.slice(row.spans.indexOf(span) + 1);
      const earlier = row.spans.slice(0, row.spans.indexOf(span)).reverse();
      span = (right > 0 ? later : earlier).find((each) => middle(each) !== middle(span)) ?? span;
    }
    this.choose(row, middle(span));
    if (span.end < from || span.start > to)
      this.showPeriod(middle(span) - (to - from) / 2, to - from);
    const lowest = row.y + row.height + 8 - this.height;
    this.plot.scrollTop = clamp(this.plot.scrollTop, lowest, row.y - AXIS_HEIGHT - LINE_HEIGHT - 4);
    const top = this.plot.getBoundingClientRect().top + row.y - this.plot.scrollTop;
    scrollBy(0, top - clamp(top, 40, innerHeight - row.height - 40));
  }

  // ---- events ----

  onKey(event) {
    const sideways = (sign) => (event.shiftKey ? this.pan(sign / 4) : this.step(0, sign));
    const action = {
      ArrowLeft: () => sideways(-1),
      ArrowRight: () => sideways(1),
      ArrowUp: () => this.step(-1, 0),
      ArrowDown: () => this.step(1, 0),
      "+": () => this.zoom(2),
      "=": () => this.zoom(2),
      "-": () => this.zoom(1 / 2),
      0: () => this.zoomToFit(),
      Escape: () => this.choose(null),
    }[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  }

  /** The wheel alone scrolls the page. A pinch on a touchpad arrives as the wheel with Ctrl. */
  onWheel(event) {
    if (event.ctrlKey || event.metaKey) {
      this.zoom(2 ** clamp(-event.deltaY / 100, -1, 1), this.timeAt(event.offsetX));
    } else if (this.period && Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
      this.pan(event.deltaX / this.width);
    } else return;
    event.preventDefault();
  }

  onPress(event) {
    this.canvas.setPointerCapture(event.pointerId);
    this.pointerX = event.clientX;
    this.onMove(event);
  }

  onMove(event) {
    if (this.canvas.hasPointerCapture(event.pointerId)) {
      this.pan((this.pointerX - event.clientX) / (this.width - GUTTER));
      this.pointerX = event.clientX;
    }
    const { offsetX: x, offsetY } = event;
    const y = offsetY + this.plot.scrollTop;
    const row = this.layout.rows.find((each) => y >= each.y && y < each.y + each.height + 1);
    const time = this.timeAt(x);
    const reach = this.timeAt(x + REACH) - time;
    const isOnRow = row && x >= GUTTER && offsetY > AXIS_HEIGHT;
    this.choose(isOnRow && distance(nearest(row.spans, time), time) <= reach ? row : null, time, x);
  }
}

const middle = (span) => (span.start + span.end) / 2;
const distance = (span, time) => Math.max(span.start - time, time - span.end, 0);

/** Return the span that is nearest to a time. Among overlapping spans, their middles decide. */
function nearest(spans, time) {
  const remoteness = (span) => distance(span, time) + 1e-9 * Math.abs(middle(span) - time);
  return spans.reduce((best, span) => (remoteness(span) < remoteness(best) ? span : best));
}

function legendOf(trace) {
  const entry = (swatch, text, sign) => h("li", h(`span.swatch.${swatch}`, sign), h("bdi", text));
  const functions = [...trace.functions.values()];
  const has = (test) => trace.lanes.some((lane) => ofKind(lane, ...WORK).some(test));
  return [
    functions.map(({ colour, name }) => colour && entry(colour, `calls of ${name || "?"}`)),
    functions.length > FUNCTION_COLOURS && entry("quiet", "other functions"),
    has((span) => span.kind === "stopped" || (span.kind === "running" && !trace.isLive)) &&
      entry("pale", "a task that did not finish"),
    has((span) => span.count > 1 && busyShare(span) < 0.8) &&
      entry("pale", "short tasks with pauses"),
    trace.lanes.some((lane) => lane.spans.has("memory")) &&
      entry("curve", `largest worker's memory, 0 to ${formatSize(trace.memoryScale)}`),
    has((span) => span.failed) && entry("failed", "a task failed", "×"),
    trace.lanes.flatMap((lane) => ofKind(lane, "lead")).length > 1 &&
      entry("change", "the job moved to another machine"),
  ];
}
