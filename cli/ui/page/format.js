// Formats numbers and times for people.
"use strict";

const NUMBERS = new Intl.NumberFormat("en-US");

const formatCount = (count) => NUMBERS.format(count);
const plural = (count, word) => `${formatCount(count)} ${word}${count === 1 ? "" : "s"}`;
const percent = (share) => `${Math.round(100 * share)} %`;
const rounded = (number) => (number < 9.95 ? number.toFixed(1) : formatCount(Math.round(number)));

/** Format a duration, as in "350 µs", "12 ms", "4.2 s", "3 min 5 s" or "2 h 7 min". */
function formatDuration(seconds) {
  if (seconds < 0.001) return `${Math.round(Math.max(seconds, 0) * 1e6)} µs`;
  if (seconds < 0.9995) return `${rounded(seconds * 1e3)} ms`;
  if (seconds < 99.5) return `${rounded(seconds)} s`;
  const whole = Math.round(seconds);
  if (whole < 3600) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
}

/** Format a point on a time axis, with enough digits to tell it from one that is `step` later. */
function formatMoment(seconds, step) {
  const digits = Math.max(0, Math.ceil(-Math.log10(step) - 1e-9));
  if (step < 30 && seconds < 600) return `${seconds.toFixed(digits)} s`;
  const minutes = Math.floor(seconds / 60);
  const rest = (seconds % 60).toFixed(digits).padStart(digits ? digits + 3 : 2, "0");
  return `${Math.floor(minutes / 60)}:${String(minutes % 60).padStart(2, "0")}:${rest}`;
}

function scaled(number, base, units) {
  let index = 0;
  for (; number >= base && index < units.length - 1; index++) number /= base;
  return `${index ? rounded(number) : Math.round(number)} ${units[index]}`;
}

const formatSize = (bytes) => scaled(bytes, 1024, ["B", "KiB", "MiB", "GiB", "TiB"]);

/** Format bytes per second in bits, which is how the speeds of links are known. */
const formatRate = (bytesPerS) =>
  scaled(8 * bytesPerS, 1000, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s"]);

/** Format a Unix time in the reader's time zone. */
function formatDate(unixS) {
  return new Date(unixS * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
}

/** Format the time since a Unix time, as in "8 s ago" or "3 h ago". */
function formatAge(unixS) {
  const age = Math.max(0, Date.now() / 1000 - unixS);
  const units = [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
  ];
  const [size, unit] = units.find(([least]) => age >= least) ?? [1, "s"];
  return `${Math.floor(age / size)} ${unit} ago`;
}

/** Name a task as the commands do, as in "resize 0:17" for task 17 of stage 0. */
const taskName = (name, stage, index) => `${name || "task"} ${stage}:${index}`;
