// The Overview page: the cluster's health, its problems and their remedies, and recent activity.

import { ActionButton, pause, recover, resume } from "./actions.js";
import { eventRow } from "./activity.js";
import { href } from "./address.js";
import { count, milliseconds, sentence } from "./format.js";
import { Ring } from "./map.js";
import { events, graph, isLive, members, overview, volumeToRecover } from "./store.js";
import { html } from "./vendor/preact.js";
import { Card, Command, prose, Shape } from "./widgets.js";

const EVENTS_SHOWN = 6;

// `share` is null if it is unknown. A shortfall is normal in a deploy, so it is highlighted only during a problem.
function shareTile(name, page, share) {
  const hasProblems = overview.value.problems.length > 0;
  const isShort = !share || share.ready < share.wanted;
  const value = share ? html`${share.ready}<small> of ${share.wanted}</small>` : "unknown";
  return { name, page, value, tone: hasProblems && isShort ? "broken" : "" };
}

function Tiles() {
  const roundTrips = members.value.map((member) => member.rtt_ms).filter((time) => time !== null);
  const slowest = roundTrips.length > 0 ? Math.max(...roundTrips) : null;
  const alive = members.value.filter((member) => member.status === "alive").length;
  const tiles = [
    shareTile("Members alive", "members", { ready: alive, wanted: members.value.length }),
    shareTile("Apps ready", "apps", overview.value.apps),
    shareTile("Tasks ready", "apps", overview.value.tasks),
    { name: "Links", page: "map", value: graph.value.links.length },
    { name: "Slowest route", page: "map", value: milliseconds(slowest) },
  ];
  const tile = ({ name, page, value, tone = "" }) =>
    html`<a class="card tile ${tone}" href=${href(page)}><span>${name}</span> <strong>${value}</strong></a>`;
  return html`<div class="tiles">${tiles.map(tile)}</div>`;
}

const consequenceRow = ({ message }) => html`<li>${prose(message)}</li>`;

function Problem({ problem, tone }) {
  const { message, steps, command, consequences = [] } = problem;
  const volumes = [problem, ...consequences].map(volumeToRecover).filter(Boolean);
  const button = (volume) => html`<${ActionButton} action=${{ ...recover(volume), label: `Recover ${volume}` }} />`;
  return html`
    <li>
      <${Shape} tone=${tone} />
      <div>
        <p class="message">${prose(message)}</p>
        ${consequences.length > 0 && html`<ul class="consequences">${consequences.map(consequenceRow)}</ul>`}
        ${steps.map((step) => html`<p class="muted">${prose(sentence(step))}</p>`)}
        ${command && html`<${Command} words=${command} />`}
        ${volumes.length > 0 && html`<div class="buttons">${volumes.map(button)}</div>`}
      </div>
    </li>`;
}

function Problems({ title, tone, problems }) {
  const rows = problems.map((problem) => html`<${Problem} problem=${problem} tone=${tone} />`);
  return html`<${Card} title=${title} kind=${tone === "bad" ? "broken" : ""}><ul class="problems">${rows}</ul><//>`;
}

function Healing({ plan, paused }) {
  return html`
    <${Card} title="Healing" aside=${html`<${ActionButton} action=${paused ? resume : pause} />`}>
      ${paused && html`<p class="state warning"><${Shape} tone="warning" />Healing is paused.</p>`}
      <ul class="plan">${plan.map((line) => html`<li>${prose(line)}</li>`)}</ul>
      <${Command} words="plan" />
    <//>`;
}

function Modules({ modules }) {
  const row = ({ module, summary, members: names }) =>
    html`<li><strong>${module}</strong> ${summary} <span class="muted">on ${names.join(", ")}</span></li>`;
  return html`<${Card} title="Modules"><ul class="plan">${modules.map(row)}</ul><//>`;
}

function verdictOf(problems, warnings, summary) {
  if (!isLive.value) return ["idle", "Unknown", "The cluster is unreachable. This is its last known state."];
  if (problems.length > 0) return ["bad", count(problems.length, "problem"), summary];
  if (warnings.length > 0) return ["warning", `No problems, ${count(warnings.length, "warning")}`, summary];
  return ["good", "No problems", summary];
}

export function Overview() {
  const { summary, problems, warnings, plan, paused, modules = [] } = overview.value;
  const latest = events.value.slice(-EVENTS_SHOWN).reverse();
  const [tone, verdict, headline] = verdictOf(problems, warnings, summary);
  return html`
    <div class="verdict ${tone}">
      <p class="state ${tone}"><${Shape} tone=${tone} />${verdict}</p>
      <h1 tabindex="-1">${prose(headline)}</h1>
    </div>
    <${Tiles} />
    <div class="split wide">
      <div class="stack">
        ${problems.length > 0 && html`<${Problems} title="Problems" tone="bad" problems=${problems} />`}
        ${warnings.length > 0 && html`<${Problems} title="Warnings" tone="warning" problems=${warnings} />`}
        ${modules.length > 0 && html`<${Modules} modules=${modules} />`}
        <${Healing} plan=${plan} paused=${paused} />
        <${Card} title="Latest activity" aside=${html`<a href=${href("activity")}>All activity</a>`}>
          <ul class="events">${latest.map(eventRow)}</ul>
          ${latest.length === 0 && html`<p class="muted">No activity yet.</p>`}
        <//>
      </div>
      <${Card} title="Ring" kind="small-map" aside=${html`<a href=${href("map")}>Open the map</a>`}>
        <${Ring} addressOf=${(name) => href("map", name)} />
      <//>
    </div>`;
}
