// Graphs of CPU, memory, disk and network usage, with deploys and outages marked.

import { address, href } from "./address.js";
import { bytes, quote } from "./format.js";
import { useResource } from "./resource.js";
import { events, now } from "./store.js";
import { html, useEffect, useRef } from "./vendor/preact.js";
import uPlot from "./vendor/uplot.js";
import { Card, Choices, Command, Empty, Failure } from "./widgets.js";

const PERIOD_HOURS = { "1h": 1, "6h": 6, "24h": 24 };
const DEFAULT_PERIOD = "1h";
const REFRESH_MS = 60_000;
const SHORTEST_RANGE_S = 600;
const CHART_HEIGHT = 150;

/** The style sheet defines the colours `--series-0` to `--series-5`. */
const SERIES_COLOURS = 6;

const PERCENT = { format: (value) => `${Number(value.toPrecision(3))}%`, leastMaximum: 1 };
const BYTES = { format: (value) => bytes(Math.round(value)), leastMaximum: 1024, isBinary: true };
const RATE = { ...BYTES, format: (value) => `${BYTES.format(value)}/s` };

/** Powers of two, so that an axis of bytes has round labels. */
const BINARY_STEPS = Array.from({ length: 50 }, (_, exponent) => 2 ** exponent);

/** `columns` maps the keys of a history to their labels. */
const CHARTS = [
  { title: "CPU", unit: PERCENT, columns: { cpu_percent: "used" } },
  { title: "Memory", unit: BYTES, columns: { memory_bytes: "used" } },
  { title: "Disk", unit: RATE, columns: { disk_read_bytes_per_s: "read", disk_written_bytes_per_s: "written" } },
  {
    title: "Network",
    unit: RATE,
    columns: { network_received_bytes_per_s: "received", network_sent_bytes_per_s: "sent" },
  },
];

/**
 * Adds up `columns` of all `histories`. Returns a map from Unix time to the sum, without unknown values.
 * `includes(history, index)` selects the points.
 */
function sumByTime(histories, columns, includes = () => true) {
  const sums = new Map();
  for (const history of histories) {
    const start = Date.parse(history.start) / 1000;
    for (const column of columns) {
      history[column].forEach((value, index) => {
        const time = start + index * history.step_s;
        if (value !== null && includes(history, index)) sums.set(time, (sums.get(time) ?? 0) + value);
      });
    }
  }
  return sums;
}

/** A member has one line for each column. */
function memberLines(usage, columns) {
  const line = ([column, label]) => ({ label, values: sumByTime(usage.members, [column]), isRunning: true });
  return Object.entries(columns).map(line);
}

/** Returns whether a service still ran on the member of `history` when the interval `index` ended. */
function outlastsInterval(history, index) {
  const isLatest = index === history.memory_bytes.length - 1;
  return isLatest ? history.is_running : history.memory_bytes[index + 1] !== null;
}

/** An app has one line for each service, which adds up its members and both directions. */
export function serviceLines(usage, columns) {
  const names = Object.keys(columns);
  const byService = Map.groupBy(usage.services, (history) => history.service);
  return [...byService].map(([label, histories]) => {
    // While a service moves, the old and the new member both have a value, and their sum would be a false peak.
    // So a member on which the service has stopped counts only if the service did not continue on any member.
    const values = new Map([...sumByTime(histories, names), ...sumByTime(histories, names, outlastsInterval)]);
    return { label, values, isRunning: histories.some((history) => history.is_running) };
  });
}

/** Returns the outages as `{from, to}` and the deploys as times, all in Unix time. An open outage lasts until now. */
function marksOf(isOutageSubject, isDeploySubject) {
  const seconds = (time) => Date.parse(time) / 1000;
  const details = events.value.map((event) => event.detail ?? {});
  const ends = new Map(details.filter(({ type }) => type === "problem_ended").map(({ began, at }) => [began, at]));

  const outages = [];
  const deploys = [];
  for (const { id, kind, subject, time, detail } of events.value) {
    if (detail?.type === "problem_began" && detail.subject && isOutageSubject(detail.subject)) {
      outages.push({ from: seconds(detail.at), to: ends.has(id) ? seconds(ends.get(id)) : Infinity });
    } else if (["deploy", "rollback"].includes(kind) && isDeploySubject(subject)) {
      deploys.push(seconds(time));
    }
  }
  return { outages, deploys };
}

/** A canvas cannot use a CSS variable, so the browser resolves it on `element` first. */
function resolveColour(element, variable) {
  element.style.color = `var(${variable})`;
  const { color } = getComputedStyle(element);
  element.style.color = "";
  return color;
}

function drawMarks(plot, { outages, deploys }, colour) {
  const { ctx: canvas, bbox: area } = plot;
  const { min, max } = plot.scales.x;
  const position = (time) => plot.valToPos(Math.min(max, Math.max(min, time)), "x", true);
  const leastWidth = 2 * devicePixelRatio;

  canvas.save();
  canvas.globalAlpha = 0.18;
  canvas.fillStyle = colour("--bad");
  for (const { from, to } of outages.filter(({ to }) => to > min)) {
    canvas.fillRect(position(from), area.top, Math.max(leastWidth, position(to) - position(from)), area.height);
  }
  canvas.globalAlpha = 1;
  canvas.fillStyle = colour("--line");
  for (const time of deploys.filter((time) => time > min)) {
    canvas.fillRect(position(time), area.top, devicePixelRatio, area.height);
  }
  canvas.restore();
}

/**
 * Returns uPlot's columns. Every step has a time, so that missing samples leave a gap.
 * The times come from the visible range, because a member with a wrong clock may send any times.
 */
function plotData(lines, stepSeconds, [start, end]) {
  const first = Math.floor(start / stepSeconds);
  const length = Math.floor(end / stepSeconds) - first + 1;
  const times = Array.from({ length }, (_, index) => (first + index) * stepSeconds);
  return [times, ...lines.map((line) => times.map((time) => line.values.get(time) ?? null))];
}

function createPlot(element, { lines, unit, marks, stepSeconds, times }) {
  const colour = (variable) => resolveColour(element, variable);
  const axis = { stroke: colour("--muted"), grid: { stroke: colour("--border"), width: 1 }, ticks: { show: false } };
  const clock = (time) => new Date(time * 1000).toTimeString().slice(0, 5);

  const series = lines.map(({ label, isRunning }, index) => ({
    label,
    stroke: colour(`--series-${index % SERIES_COLOURS}`),
    fill: lines.length === 1 ? colour("--accent-soft") : undefined,
    width: 1.5,
    points: { show: true, size: 3, filter: isolatedPoints },
    // Without a cursor, the legend shows the current value. The latest interval may have no sample yet.
    value: (plot, value, series, cursor) => {
      const current = isRunning ? (plot.data[series].at(-1) ?? plot.data[series].at(-2)) : null;
      const shown = cursor === null ? current : value;
      return shown == null ? "–" : unit.format(shown);
    },
  }));

  const options = {
    width: element.clientWidth,
    height: CHART_HEIGHT,
    cursor: { y: false, drag: { x: false } },
    scales: {
      x: { range: times },
      y: { range: (plot, least, most) => [0, Math.max(unit.leastMaximum, most * 1.1)] },
    },
    axes: [
      { ...axis, size: 26, space: 70, values: (plot, ticks) => ticks.map(clock) },
      { ...axis, size: 84, incrs: unit.isBinary ? BINARY_STEPS : undefined, values: (plot, values) => values.map(unit.format) },
    ],
    series: [{ label: "at", class: "chart-time", value: (plot, time) => (time ? clock(time) : "") }, ...series],
    hooks: { draw: [(plot) => drawMarks(plot, marks, colour)] },
  };
  return new uPlot(options, plotData(lines, stepSeconds, times), element);
}

/** A sample without neighbours has no line, so it gets a dot. */
function isolatedPoints(plot, series) {
  const values = plot.data[series];
  const isAlone = (index) => values[index] !== null && values[index - 1] == null && values[index + 1] == null;
  return [...values.keys()].filter(isAlone);
}

/** The plot is drawn again whenever `version` changes. */
function Plot({ version, ...content }) {
  const container = useRef();
  useEffect(() => {
    const element = container.current;
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    let plot = null;
    function draw() {
      plot?.destroy();
      plot = createPlot(element, content);
    }

    const observer = new ResizeObserver(() => plot?.width !== element.clientWidth && requestAnimationFrame(draw));
    draw();
    observer.observe(element);
    scheme.addEventListener("change", draw);
    return () => {
      observer.disconnect();
      scheme.removeEventListener("change", draw);
      plot.destroy();
    };
  }, version);
  return html`<div class="plot" ref=${container}></div>`;
}

function Chart({ title, lines, ...content }) {
  const known = lines.filter((line) => line.values.size > 0);
  return html`
    <figure class="chart" aria-label=${title}>
      <h3>${title}</h3>
      ${known.length > 0
        ? html`<${Plot} lines=${known} ...${content} />`
        : html`<p class="muted small">No data.</p>`}
    </figure>`;
}

/** Returns the first and the last Unix time of the graphs. A short history fills their whole width. */
function timeRange(histories, periodSeconds) {
  const end = Date.now() / 1000;
  const first = Math.min(end - SHORTEST_RANGE_S, ...histories.map(({ start }) => Date.parse(start) / 1000));
  return [Math.max(first, end - periodSeconds), end];
}

/** `scope` is `{node}` or `{app}`. `linesOf` selects the lines of one chart from the response. */
function Usage({ scope, linesOf, marks }) {
  const { page, name, options } = address.value;
  const period = Object.hasOwn(PERIOD_HOURS, options.period) ? options.period : DEFAULT_PERIOD;
  const periodSeconds = PERIOD_HOURS[period] * 3600;

  const query = new URLSearchParams({ ...scope, since_s: periodSeconds });
  const { value: usage, error } = useResource(`/api/usage?${query}`, Math.floor(now.value / REFRESH_MS));

  const choice = (text) => [text, href(page, name, { ...options, period: text }), text === period];
  const aside = html`<${Choices} label="Period" choices=${Object.keys(PERIOD_HOURS).map(choice)} />`;
  const histories = scope.app ? usage?.services : usage?.members;
  const missing = usage?.unreachable.map(({ node }) => node).join(", ");
  const chart = ({ title, unit, columns }) => html`
    <${Chart}
      key=${title} title=${title} unit=${unit} lines=${linesOf(usage, columns)} marks=${marks}
      stepSeconds=${histories[0]?.step_s} times=${timeRange(histories, periodSeconds)}
      version=${[usage, JSON.stringify(marks)]}
    />`;

  return html`
    <${Card} title="Usage" aside=${aside}>
      <${Failure} error=${error} />
      ${usage?.members.length === 0
        ? html`<${Empty} text="Each member keeps its own history, and ${missing} is unreachable." />`
        : usage && html`
          <div class="charts">${CHARTS.map(chart)}</div>
          <p class="chart-key muted small">
            <span><i class="deploy"></i>deploy or other change</span><span><i class="outage"></i>problem</span>
            ${missing && html`<span>These unreachable members are not included: ${missing}.</span>`}
          </p>`}
      <${Command} words="top ${quote(scope.node ?? scope.app)} --since ${period}" />
    <//>`;
}

/** `apps` are the names of the apps that have tasks on the member. */
export function MemberUsage({ name, apps }) {
  const isMember = (subject) => subject.type === "member" && subject.name === name;
  const marks = marksOf(isMember, (app) => apps.includes(app));
  return html`<${Usage} key=${name} scope=${{ node: name }} linesOf=${memberLines} marks=${marks} />`;
}

export function AppUsage({ name }) {
  const isPart = (subject) => ["app", "service"].includes(subject.type) && subject.name.split("/")[0] === name;
  const marks = marksOf(isPart, (app) => app === name);
  return html`<${Usage} key=${name} scope=${{ app: name }} linesOf=${serviceLines} marks=${marks} />`;
}
