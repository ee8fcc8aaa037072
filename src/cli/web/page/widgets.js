// Components that several pages share. Text from other machines is always rendered as text, never as HTML.

import { age } from "./format.js";
import { href } from "./address.js";
import { membersByName, now, session } from "./store.js";
import { html, useEffect, useRef, useState } from "./vendor/preact.js";

const COPIED_MS = 1500;

const TONES = {
  good: ["alive", "ready", "succeeded", "copied"],
  warning: ["suspect", "degraded", "rolled_back", "unhealthy", "unreachable", "unknown", "not_ready"],
  bad: ["failed", "late", "damaged", "incomplete"],
  busy: [
    "booting", "deploying", "rolling_back", "removing", "starting", "draining", "stopping",
    "pending", "running",
  ],
};

/** Returns the tone (colour and shape) for the state of a member, app, task, job or volume copy. */
export function toneOf(state) {
  return Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "idle";
}

/** SVG paths centred on 0,0 with a radius of about 1. Each tone has a shape, so colour is never the only cue. */
export const SHAPES = {
  good: "M1 0A1 1 0 1 1-1 0A1 1 0 1 1 1 0",
  warning: "M0-1.15 1.2.95H-1.2Z",
  bad: "M-.6-1.1 0-.5.6-1.1 1.1-.6.5 0 1.1.6.6 1.1 0 .5-.6 1.1-1.1.6-.5 0-1.1-.6Z",
  busy: "M0-1.2 1.2 0 0 1.2-1.2 0Z",
  idle: "M-.85-.85H.85V.85H-.85Z",
};

export function Shape({ tone }) {
  return html`
    <svg class="shape ${tone}" viewBox="-1.3 -1.3 2.6 2.6" aria-hidden="true">
      <path d=${SHAPES[tone]} />
    </svg>`;
}

export function State({ state }) {
  const tone = toneOf(state);
  return html`<span class="state ${tone}"><${Shape} tone=${tone} />${state.replace("_", " ")}</span>`;
}

export function Age({ time }) {
  return time ? html`<time datetime=${time} title=${time}>${age(time, now.value)}</time>` : "–";
}

export function MemberLink({ name }) {
  if (!name) return "–";
  return membersByName.value.has(name) ? html`<a href=${href("members", name)}>${name}</a>` : name;
}

/** A command line to copy. `words` follow `raptor` and the options that select this cluster. */
export function Command({ words, needsCluster = true }) {
  const [isCopied, setCopied] = useState(false);
  const line = `${(needsCluster && session.value?.command) || "raptor"} ${words}`;
  async function copy() {
    await navigator.clipboard.writeText(line);
    setCopied(true);
    setTimeout(() => setCopied(false), COPIED_MS);
  }
  return html`
    <div class="command">
      <code>${line}</code>
      <button type="button" class="quiet" onClick=${copy} aria-label="Copy ${line}">
        ${isCopied ? "Copied" : "Copy"}
      </button>
    </div>`;
}

/** Renders a message that was written for a terminal. Text in backticks becomes `<code>`. */
export function prose(text) {
  return text?.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
}

export function Card({ title, aside, kind = "", children }) {
  return html`
    <section class="card ${kind}">
      <div class="card-head"><h2>${title}</h2>${aside}</div>
      ${children}
    </section>`;
}

export function PageHead({ title, children }) {
  return html`<div class="page-head"><h1 tabindex="-1">${title}</h1>${children}</div>`;
}

export function Empty({ text, words }) {
  return html`<div class="empty"><p>${prose(text)}</p>${words && html`<${Command} words=${words} />`}</div>`;
}

export function Failure({ error }) {
  return error && html`<p class="failure" role="alert">${prose(error.message)} ${prose(error.hint)}</p>`;
}

/** `columns` are headings, or `[heading, class]`. The keyboard can scroll a table that is too wide. */
export function Table({ label, columns, children }) {
  const heading = (column) => {
    const [text, kind] = [column].flat();
    return html`<th scope="col" class=${kind}>${text}</th>`;
  };
  return html`
    <div class="scroll" role="group" aria-label=${label} tabindex="0">
      <table>
        <thead><tr>${columns.map(heading)}</tr></thead>
        <tbody>${children}</tbody>
      </table>
    </div>`;
}

/** `rows` are `[name, value]`. Those without a value are left out. */
export function Facts({ rows }) {
  const given = rows.filter(([, value]) => value != null && value !== "");
  const row = ([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`;
  return html`<dl class="facts">${given.map(row)}</dl>`;
}

/** A group of links, one of which is selected. `choices` are `[text, address, isChosen]`. */
export function Choices({ label, choices }) {
  const choice = ([text, address, isChosen]) =>
    html`<a href=${address} aria-current=${isChosen ? "true" : null}>${text}</a>`;
  return html`<div class="choices" role="group" aria-label=${label}>${choices.map(choice)}</div>`;
}

/** A modal dialog that is open while it is rendered. The browser restores the focus when it closes. */
export function Dialog({ title, onClose, children }) {
  const dialog = useRef();
  useEffect(() => dialog.current.showModal(), []);
  return html`
    <dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
      <h2>${title}</h2>
      ${children}
    </dialog>`;
}

export function CloseButton({ text = "Close" }) {
  const close = (event) => event.target.closest("dialog").close();
  return html`<button type="button" onClick=${close}>${text}</button>`;
}
