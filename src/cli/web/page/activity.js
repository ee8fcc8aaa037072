// The Activity page: the journal's events, newest first, and the chat.

import { call } from "./api.js";
import { clock, day, quote } from "./format.js";
import { canAct, events, isLive, presence } from "./store.js";
import { html, useState } from "./vendor/preact.js";
import { Card, Command, Empty, Failure, PageHead, Shape } from "./widgets.js";

const GROUPS = {
  Notes: ["note"],
  Problems: ["problem"],
  Machines: ["machine", "upgrade"],
  Apps: ["deploy", "rollback", "volume"],
  Commands: ["exec", "ssh"],
  Other: [],
};

function groupOf(event) {
  return Object.keys(GROUPS).find((group) => GROUPS[group].includes(event.kind)) ?? "Other";
}

export function eventRow({ id, time, member, operator, kind, subject, text, error, detail }) {
  return html`
    <li key=${id} class="event ${kind === "note" ? "note" : ""} ${detail?.type ?? ""}">
      <time datetime=${time} title=${time}>${clock(time)}</time>
      <span class="chip">${kind}</span>
      <p>
        ${kind !== "problem" && html`<bdi class="who" title="Signed by ${member}">${operator ?? member}</bdi>${" "}`}
        ${kind === "user" && html`sent <bdi><code>${subject}</code></bdi>${" "}`}
        <bdi class="text">${text}</bdi>
        ${error && html` <span class="state bad"><${Shape} tone="bad" /><bdi>${error}</bdi></span>`}
      </p>
    </li>`;
}

function NoteForm() {
  const [text, setText] = useState("");
  const [{ isSending, error }, setProgress] = useState({});
  async function send(event) {
    event.preventDefault();
    if (isSending || text.trim() === "") return;
    setProgress({ isSending: true });
    try {
      await call("/api/action", { action: "note", text });
      setText("");
      setProgress({});
    } catch (error) {
      setProgress({ error });
    }
  }
  return html`
    <form class="card note-form" onSubmit=${send}>
      <div class="buttons">
        <input
          aria-label="Note to all operators" placeholder="Write a note to all operators" autocomplete="off"
          value=${text} readonly=${isSending} onInput=${(event) => setText(event.target.value)}
        />
        <button class="primary" disabled=${!isLive.value}>Send</button>
      </div>
      <${Failure} error=${error} />
      <${Command} words=${text ? `chat ${text.startsWith("-") ? "-- " : ""}${quote(text)}` : "chat"} />
    </form>`;
}

function Present() {
  const people = [...Map.groupBy(presence.value, (entry) => entry.operator)];
  const person = ([operator, entries]) => html`
    <li key=${operator}>
      <bdi class="who">${operator}</bdi>
      <bdi class="muted">${[...new Set(entries.map((entry) => entry.activity))].join(", ")}</bdi>
    </li>`;
  return html`
    <${Card} title="Who is here" kind="presence">
      ${people.length > 0 ? html`<ul class="pairs">${people.map(person)}</ul>` : html`<p>Nobody.</p>`}
      <p class="muted small">
        Operator names are self-reported. Only the member that signed an event is verified.
      </p>
    <//>`;
}

export function Activity() {
  const [hidden, setHidden] = useState([]);
  const toggle = (group) =>
    setHidden(hidden.includes(group) ? hidden.filter((other) => other !== group) : [...hidden, group]);
  const filter = (group) => html`
    <label>
      <input type="checkbox" checked=${!hidden.includes(group)} onChange=${() => toggle(group)} /> ${group}
    </label>`;
  const shown = events.value.filter((event) => !hidden.includes(groupOf(event))).reverse();
  const days = [...Map.groupBy(shown, (event) => day(event.time))].map(([title, ofDay]) => html`
    <${Card} key=${title} title=${title}><ul class="events">${ofDay.map(eventRow)}</ul><//>`);
  return html`
    <${PageHead} title="Activity">
      <div class="filters" role="group" aria-label="Event types">${Object.keys(GROUPS).map(filter)}</div>
    <//>
    <div class="split">
      <div class="stack">
        ${canAct.value && html`<${NoteForm} />`}
        ${days}
        ${days.length === 0 && html`<div class="card"><${Empty} text="There are no matching events." /></div>`}
        <${Command} words="events -f" />
      </div>
      <${Present} />
    </div>`;
}
