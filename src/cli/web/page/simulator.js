// The Simulator page. `raptor ui` computes the simulated network with the same code that links real machines.
// All state is in the URL, so that it can be shared and the browser's Back button works as undo.

import { address, go, href } from "./address.js";
import { call } from "./api.js";
import { DETAILS_MAX, Drawing, Legend, radiusFor } from "./drawing.js";
import { count, quote } from "./format.js";
import { chords, ringLayout } from "./layout.js";
import { html, useEffect, useState } from "./vendor/preact.js";
import { Card, Choices, Command, Failure, PageHead, Shape, Table } from "./widgets.js";

const RULES = new Map([["raptor", "raptor"], ["ring", "Ring"], ["small-world", "Small world"]]);
const DEFAULTS = { hosts: "20", rule: "raptor", seed: "1" };
const KILLED_SHARE = 0.3;
const ALL_ALIVE = { remove: null, kill: null };

const fixed = (value, digits) => value?.toFixed(digits) ?? "–";
const FIGURES = [
  ["Nodes", (it) => it.nodes],
  ["Edges", (it) => it.edges],
  ["Extra edges", (it) => it.extra_edges],
  ["Edges that routers would block", (it) => it.blocked_edges ?? "–"],
  ["Links of a node, at most", (it) => it.degree_max],
  ["Hops, average", (it) => fixed(it.hops_average, 2)],
  ["Hops, median", (it) => it.hops_median ?? "–"],
  ["Hops, mode", (it) => it.hops_mode ?? "–"],
  ["Hops, range", (it) => (it.hops_max ? `${it.hops_min}–${it.hops_max}` : "–")],
  ["Pieces", (it) => it.pieces],
  ["Links changed by one death", (it) => fixed(it.links_changed_by_one_death, 1)],
  ["Pieces after a mass failure", (it) => fixed(it.mass_failure.pieces_average, 1)],
  ["Spectral gap", (it) => it.spectral_gap?.toPrecision(3) ?? "–"],
];

/** Builds the request for a rule. The meaning of `k` and `p` depends on the rule, so only the selected rule gets them. */
function requestFor(options, rule) {
  const request = { rule, remove: options.remove ? options.remove.split(",") : [] };
  const names = ["hosts", "hubs", "seed", "kill", ...(rule === options.rule ? ["k", "p"] : [])];
  for (const name of names.filter((name) => options[name])) request[name] = Number(options[name]);
  return request;
}

function commandFor(options) {
  const { remove, ...rest } = requestFor(options, options.rule);
  const flags = [...Object.entries(rest), ...remove.map((name) => ["remove", name])];
  return `net simulate ${flags.map(([flag, value]) => `--${flag} ${quote(String(value))}`).join(" ")}`;
}

/** Returns `{shown, results, error}`. `shown` is the network to draw, and `results` has the network of each rule. */
function useSimulations(options) {
  const [state, setState] = useState({ results: {} });
  useEffect(() => {
    const stop = new AbortController();
    const simulate = (rule, links) => call("/api/simulate", { ...requestFor(options, rule), links }, stop.signal);
    async function simulateAll() {
      const shown = await simulate(options.rule);
      let results = { [options.rule]: shown };
      setState({ shown, results });
      // The other rules get as many links as the chosen one, so that the comparison is fair.
      for (const rule of RULES.keys()) {
        results = { ...results, [rule]: results[rule] ?? (await simulate(rule, shown.links.length)) };
        setState({ shown, results });
      }
    }
    simulateAll().catch((error) => stop.signal.aborted || setState({ results: {}, error }));
    return () => stop.abort();
  }, [JSON.stringify(options)]);
  return state;
}

function Network({ simulation: { hosts, links, last_removal }, removalOf }) {
  const radius = radiusFor(hosts.length);
  const points = ringLayout(hosts.map((host) => host.name), radius);
  const marks = hosts.map(({ name, is_hub, is_dead }) => ({
    name,
    tone: is_dead ? "bad" : is_hub ? "busy" : "good",
    label: `Remove ${is_dead ? "dead " : ""}${is_hub ? "hub" : "host"} ${name}`,
    address: removalOf(name),
  }));
  const isDead = (link) => link.some((index) => hosts[index].is_dead);
  const draw = (some) => chords(some.map((link) => link.map((index) => hosts[index].name)), points, radius);
  const hasHubs = hosts.some((host) => host.is_hub);
  const isSmall = hosts.length <= DETAILS_MAX;
  const legend = [["", "link"], ["made", "added after the last removal"], ["lost", "lost"]];
  return html`
    <${Drawing} label="Network of ${count(hosts.length, "node")}" members=${marks} points=${points}>
      <circle class="track" r=${radius} />
      <path class="line ${isSmall ? "" : "faint"}" d=${draw(links.filter((link) => !isDead(link)))} />
      <path class="line lost" d=${isSmall ? draw(links.filter(isDead)) : ""} />
      <path class="line lost" d=${isSmall ? chords(last_removal?.lost ?? [], points, radius) : ""} />
      <path class="line made" d=${chords(last_removal?.made ?? [], points, radius)} />
    <//>
    <${Legend} entries=${legend}>
      <span><${Shape} tone="good" />host${hasHubs && ", behind a router"}</span>
      ${hasHubs && html`<span><${Shape} tone="busy" />hub, with a public address</span>`}
    <//>`;
}

function Comparison({ results, chosen }) {
  const kind = (rule) => (rule === chosen ? "number selected" : "number");
  const columns = ["Statistic", ...[...RULES].map(([rule, name]) => [name, kind(rule)])];
  const cell = (rule, read) =>
    html`<td class=${kind(rule)}>${results[rule] ? read(results[rule].statistics) : "…"}</td>`;
  const row = ([name, read]) =>
    html`<tr><th scope="row" class="wrap">${name}</th>${[...RULES.keys()].map((it) => cell(it, read))}</tr>`;
  return html`
    <div class="card flush compact">
      <${Table} label="Statistics" columns=${columns}>${FIGURES.map(row)}<//>
    </div>`;
}

function Distribution({ distribution }) {
  const total = distribution.reduce((sum, { pairs }) => sum + pairs, 0);
  // A plain ring can have hundreds of different path lengths, so group them into at most twelve bars.
  const width = Math.ceil(distribution.length / 12);
  const groups = [...Map.groupBy(distribution, (_, index) => Math.floor(index / width)).values()];
  const bars = groups.map((group) => ({
    name: group.length > 1 ? `${group[0].hops}–${group.at(-1).hops} hops` : count(group[0].hops, "hop"),
    share: group.reduce((sum, { pairs }) => sum + pairs, 0) / total,
  }));
  const largest = Math.max(...bars.map((bar) => bar.share));
  const row = ({ name, share }) => html`
    <li>
      <span>${name}</span>
      <span class="bar"><span style=${{ width: `${(100 * share) / largest}%` }} /></span>
      <span>${(100 * share).toFixed(1)} %</span>
    </li>`;
  return html`<${Card} title="Hops between two nodes"><ul class="bars">${bars.map(row)}</ul><//>`;
}

function Controls({ options, shown, changed }) {
  const add = (name) => () => go(changed({ [name]: Number(options[name] ?? 0) + 1 }));
  const victims = options.kill || !shown ? null : Math.round(shown.hosts.length * KILLED_SHARE);
  const number = (name, label, value, step = 1) => html`
    <label>
      ${label}
      <input
        key=${value} type="number" name=${name} min="0" step=${step} defaultValue=${value}
        onChange=${(event) => go(changed({ [name]: event.target.value, ...(name === "hosts" && ALL_ALIVE) }))}
      />
    </label>`;
  return html`
    <div class="toolbar">
      <div class="buttons">
        <button type="button" onClick=${add("hosts")}>New host</button>
        <button type="button" onClick=${add("hubs")}>New hub</button>
        <button type="button" onClick=${() => go(changed({ kill: victims }))}>
          ${options.kill ? "Revive all" : "Kill 30 %"}
        </button>
        <button type="button" onClick=${() => go(href("simulator"))}>Reset</button>
      </div>
      <div class="filters">
        ${number("hosts", "Hosts", options.hosts)}
        ${number("k", options.rule === "raptor" ? "Rings (k)" : "Neighbours (k)", options.k ?? shown?.k)}
        ${options.rule === "small-world" && number("p", "Probability (p)", options.p ?? shown?.p, 0.1)}
        ${number("seed", "Seed", options.seed)}
      </div>
    </div>`;
}

function caption({ hosts, statistics, last_removal: removal }) {
  const dead = hosts.filter((host) => host.is_dead).length;
  const pieces = count(statistics.pieces, "piece");
  if (dead > 0) return `${dead} failed at once. Before any repair, the remaining nodes form ${pieces}.`;
  if (!removal && hosts.some((host) => host.is_hub)) {
    return "With hubs, all hosts are behind routers that block incoming connections. raptor links them only to hubs.";
  }
  if (!removal) return "Click a node to remove it. Use your browser's Back button to undo.";
  const { name, made, lost } = removal;
  const dropped = lost.filter((link) => !link.includes(name)).length;
  return `${name} is gone. The other nodes added ${count(made.length, "link")} and dropped ${dropped}.`;
}

export function Simulator() {
  const options = { ...DEFAULTS, ...address.value.options };
  const { shown, results, error } = useSimulations(options);
  const changed = (change) => href("simulator", null, { ...options, ...change });
  const removalOf = (name) => changed({ remove: options.remove ? `${options.remove},${name}` : name });
  const rule = ([rule, name]) => [name, changed({ rule, k: null, p: null }), rule === options.rule];
  return html`
    <${PageHead} title="Simulator"><${Choices} label="Rule" choices=${[...RULES].map(rule)} /><//>
    <${Controls} options=${options} shown=${shown} changed=${changed} />
    <${Failure} error=${error} />
    ${shown && html`
      <div class="split wide">
        <div class="stack">
          <div class="card flush">
            <p class="caption" role="status">${caption(shown)}</p>
            <${Network} simulation=${shown} removalOf=${removalOf} />
          </div>
          <${Command} words=${commandFor(options)} needsCluster=${false} />
        </div>
        <div class="stack">
          <${Comparison} results=${results} chosen=${options.rule} />
          <${Distribution} distribution=${shown.statistics.distribution} />
        </div>
      </div>`}`;
}
