// Draws a graph as SVG, for the map and the simulator. Members are `<a>` elements, so that focus, accessible names and
// "open in a new tab" work as usual. All lines of one kind share a path, which keeps 1,000 members fast.

import { html, useMemo } from "./vendor/preact.js";
import { SHAPES } from "./widgets.js";

/** With up to this many members, every member is labelled with its name. */
const LABELS_MAX = 60;
/** With more members than this, labels point away from the centre, so that they do not overlap. */
const LEVEL_LABELS_MAX = 24;
/** With up to this many members, all links are drawn and every member is a tab stop. */
export const DETAILS_MAX = 150;

/** Returns a radius that leaves space for the labels in a drawing that is 720 units wide. */
export function radiusFor(size) {
  return size > LABELS_MAX ? 275 : 250;
}

function Label({ name, point, gap, isRadial }) {
  const { x, y, turn } = point;
  const text = name.length > 14 ? `${name.slice(0, 13)}…` : name;
  if (x === 0 && y === 0) return html`<text y=${gap + 14} text-anchor="middle">${text}</text>`;
  if (isRadial) {
    const isLeft = turn > 0.5;
    return html`
      <text
        transform="rotate(${turn * 360 + (isLeft ? 90 : -90)})" x=${isLeft ? -gap : gap} dy="0.35em"
        text-anchor=${isLeft ? "end" : "start"}
      >${text}</text>`;
  }
  const [right, down] = [Math.sin(2 * Math.PI * turn), -Math.cos(2 * Math.PI * turn)];
  const anchor = Math.abs(right) < 0.2 ? "middle" : right > 0 ? "start" : "end";
  return html`
    <text x=${right * gap} y=${down * (gap + 6)} dy="0.35em" text-anchor=${anchor}>${text}</text>`;
}

function mark({ name, tone, label, address, isSelected }, point, size, isTabStop) {
  const radius = Math.max(2, Math.min(10, 480 / size));
  const isNamed = size <= LABELS_MAX || isSelected || tone === "bad" || tone === "warning";
  const scale = isSelected || (isNamed && size > LABELS_MAX) ? Math.max(radius, 6) : radius;
  const isRadial = size > LEVEL_LABELS_MAX;
  return html`
    <a
      key=${name} href=${address} class="member ${tone}" data-name=${name}
      aria-current=${isSelected ? "true" : null} tabindex=${isTabStop ? 0 : -1}
      transform="translate(${point.x} ${point.y})"
    >
      <title>${label}</title>
      <circle r=${scale * 1.7} />
      <path d=${SHAPES[tone]} transform="scale(${scale})" />
      ${isNamed && html`<${Label} name=${name} point=${point} gap=${scale + 11} isRadial=${isRadial} />`}
    </a>`;
}

/** Moves the focus between members with the arrow keys. */
function moveFocus(event) {
  const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
  if (!step) return;
  const marks = [...event.currentTarget.children];
  marks.at((marks.indexOf(event.target) + step) % marks.length).focus();
  event.preventDefault();
}

/**
 * `members` are `{name, tone, label, address, isSelected}`, and `points` has their positions. `children` are
 * drawn behind the members, and `front` on top of them.
 */
export function Drawing({ label, members, points, front, children }) {
  // Preact skips elements that it has already rendered, so with this cache only changed members are rendered again.
  const cache = useMemo(() => ({ marks: new Map() }), []);
  const size = members.length;
  const tabStop = members.find((member) => member.isSelected) ?? members[0];
  const marks = new Map();
  for (const member of members) {
    const point = points.get(member.name);
    if (!point) continue;
    const isTabStop = size <= DETAILS_MAX || member === tabStop;
    const key = [...Object.values(member), point.x, point.y, size, isTabStop].join();
    marks.set(key, cache.marks.get(key) ?? mark(member, point, size, isTabStop));
  }
  cache.marks = marks;
  const isDense = size > LEVEL_LABELS_MAX;
  return html`
    <svg
      class="drawing ${isDense ? "dense" : ""}" role="group" aria-label=${label}
      viewBox=${isDense ? "-360 -360 720 720" : "-360 -310 720 620"}
    >
      ${children}
      <g onKeyDown=${moveFocus}>${[...marks.values()]}</g>
      ${front}
    </svg>`;
}

/** `entries` are `[class of a line, text]`. */
export function Legend({ entries, children }) {
  const entry = ([kind, text]) => html`
    <span>
      <svg viewBox="0 0 24 8" aria-hidden="true"><path class="line ${kind}" d="M1 4H23" /></svg>${text}
    </span>`;
  return html`<div class="legend">${children}${entries.map(entry)}</div>`;
}
