// Formats numbers, times and commands for display.

export function count(number, noun) {
  return `${number} ${noun}${number === 1 ? "" : "s"}`;
}

export function milliseconds(value) {
  if (value == null) return "–";
  return `${value.toFixed(value < 10 ? 1 : 0)} ms`;
}

export function bytes(value) {
  if (value == null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return power === 0 ? `${value} B` : `${(value / 1024 ** power).toFixed(1)} ${"KMGT"[power - 1]}iB`;
}

/** The time from the RFC 3339 `time` until `nowMs`, in its largest unit. */
export function age(time, nowMs) {
  const seconds = Math.max(0, Math.floor((nowMs - Date.parse(time)) / 1000));
  const units = [["d", 86400], ["h", 3600], ["min", 60]];
  const [unit, size] = units.find(([, size]) => seconds >= size) ?? ["s", 1];
  return `${Math.floor(seconds / size)} ${unit}`;
}

const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat("en", { weekday: "long", month: "long", day: "numeric" });

export function clock(time) {
  return CLOCK.format(new Date(time));
}

export function day(time) {
  return DAY.format(new Date(time));
}

/** Compares names in natural order: web-2 before web-10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

export function sentence(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Quotes `word` for a POSIX shell, if necessary. */
export function quote(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
