// Builds the page of the whole grid: its totals, unfinished jobs, machines, ended jobs and events.
"use strict";

/** Return the page for an answer to /api/grid. */
function gridPage({ status, loads, counts, unfinished, ended }) {
  const events = [...status.news].reverse();
  const noJobs = h("p.faint", "No job runs or waits. Try ", h("code", "grid submit job.py"));
  return [
    h("h1.unseen", "The grid"),
    status.alone && notice("warn", `This machine reaches no other member: ${status.alone}`),
    totals(status.peers, counts, Object.values(loads)),
    card("Jobs", unfinished.total ? jobTable(unfinished) : noJobs),
    h(
      "section",
      h("h2", "Machines"),
      h(
        "ul.machines",
        status.peers.map((peer) => machineCard(peer, loads[peer.id], status.self)),
      ),
    ),
    card("Ended jobs", jobTable(ended)),
    card(
      "Recent events",
      events.length > 0 &&
        h(
          "ul.events",
          events.map(({ at_s, text }) =>
            h("li", { "data-key": at_s }, h("time", formatAge(at_s)), text),
          ),
        ),
    ),
  ];
}

function totals(peers, { running, ...others }, loads) {
  const present = peers.filter((peer) => peer.state !== "gone");
  const total = (title, value, more) =>
    h("div.card", h("dt", title), h("dd", value, h("small", more)));
  const slots = (key) => formatCount(sum(present, (peer) => peer.slots[key]));
  const gone = peers.length - present.length;
  const notRunning = Object.entries(others)
    .filter(([, count]) => count > 0)
    .map(([word, count]) => `${formatCount(count)} ${word}`)
    .join(", ");
  return h(
    "dl.totals",
    total("Machines", formatCount(present.length), gone > 0 && ` and ${gone} gone`),
    total("Busy slots", slots("busy"), ` of ${slots("total")}`),
    total("Running jobs", formatCount(running), notRunning && ` and ${notRunning}`),
    total("Traffic", formatRate(sum(loads, (load) => load.sent_bytes_per_s))),
  );
}

function jobTable({ jobs, total }) {
  const link = (job) => h("a", { href: `#job=${encodeURIComponent(job.id)}` }, job.name || job.id);
  return [
    table(jobs, (job) => job.id, {
      Job: (job) => h("div", link(job), job.arguments && [" ", h("code", job.arguments)]),
      State: stateBadge,
      Where: (job) => job.where,
      Tasks: (job) => progressOf(job.tasks),
      Time: (job) => job.time,
      Queued: (job) => job.time_queued,
      Submitted: (job) => formatAge(job.submitted_s),
      By: (job) => job.by,
    }),
    cutNote(jobs.length, total, "grid jobs"),
  ];
}

/** Return a machine's card. `load` is absent if the machine is gone or has not answered. */
function machineCard(peer, load, self) {
  const { busy, total } = peer.slots;
  const gauge = (title, value, max, text) => [
    h("dt", title),
    h("dd", bar(title, value, max)),
    h("dd", text),
  ];
  const isAlive = peer.state === "alive";
  const remarks = [
    peer.leads.length > 0 && `Leads ${plural(peer.leads.length, "job")}`,
    peer.unreachable_because,
    peer.idle_because,
    peer.update && `Should be updated: ${peer.update}`,
  ];
  return h(
    "li.card",
    { "data-key": peer.id },
    h("div.heading", h("h3", peer.name), linkBadge(peer, self)),
    h("p.faint", [peer.address, peer.owner_label].filter(Boolean).join(" · ")),
    isAlive &&
      h(
        "dl.gauges",
        gauge("Slots", busy, total, `${busy} of ${total}`),
        load && [
          gauge("CPU", load.cpu, 1, percent(load.cpu)),
          gauge(
            "Memory",
            load.memory_used,
            load.memory_total,
            `${formatSize(load.memory_used)} of ${formatSize(load.memory_total)}`,
          ),
          h("dt", "Traffic"),
          h(
            "dd.rates",
            h("span", `sends ${formatRate(load.sent_bytes_per_s)}`),
            h("span", `receives ${formatRate(load.received_bytes_per_s)}`),
          ),
        ],
      ),
    remarks.map((remark) => remark && h("p.remark", remark)),
  );
}

function linkBadge(peer, self) {
  if (peer.id === self) return h("span.badge.busy", "this machine");
  if (peer.state === "gone") return h("span.badge.plain", peer.left ? "left" : "gone");
  if (peer.link === "unreachable") return h("span.badge.bad", "unreachable");
  if (peer.state !== "alive") return h("span.badge.warn", peer.state);
  if (peer.link === "relayed") return h("span.badge.warn", `relayed through ${peer.relay_name}`);
  return h("span.badge.good", peer.link ? "direct link" : "alive");
}
