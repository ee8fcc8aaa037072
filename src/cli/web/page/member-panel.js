// The side panel with a member's details, on the Members and Map pages.

import { ActionButton, evict, ping, trace } from "./actions.js";
import { href } from "./address.js";
import { byName, count, milliseconds, quote, sentence } from "./format.js";
import { pathTo } from "./layout.js";
import { graph, membersByName, tasks } from "./store.js";
import { html, useLayoutEffect, useRef } from "./vendor/preact.js";
import { Age, Command, Facts, Failure, State } from "./widgets.js";

/** The links of a member, as `{name, rtt_ms, suspect}`. */
function linksOf(name) {
  const { ring, links } = graph.value;
  const index = ring.indexOf(name);
  const own = links.filter(({ a, b }) => a === index || b === index);
  const named = own.map((link) => ({ ...link, name: ring[link.a === index ? link.b : link.a] }));
  return named.sort((one, other) => byName(one.name, other.name));
}

export function Labels({ labels }) {
  return Object.entries(labels).map(([key, value]) => html`<span class="chip">${key}=${value}</span> `);
}

function Route({ name, routes: { view, parents, error } }) {
  if (error) return html`<${Failure} error=${error} />`;
  const route = view?.routes.find((route) => route.node === name);
  if (!route) return view?.node === name && html`<p class="muted">Routes are shown from this member.</p>`;
  const path = pathTo(name, parents);
  const length = route.hops && `: ${count(route.hops, "hop")}, ${milliseconds(route.rtt_ms)}`;
  return html`
    <h3>Route from ${view.node}${length}</h3>
    ${path.length > 0 && html`<ol class="path">${path.map((hop) => html`<li>${hop}</li>`)}</ol>`}
    <p class="reason">${sentence(route.reason)}.</p>`;
}

function Links({ name, addressOf }) {
  const row = (link) => html`
    <li key=${link.name}>
      <a href=${addressOf(link.name)}>${link.name}</a>
      ${link.suspect ? html`<${State} state="suspect" />` : html`<span>${milliseconds(link.rtt_ms)}</span>`}
    </li>`;
  const links = linksOf(name);
  return links.length > 0 && html`<h3>Links</h3><ul class="pairs">${links.map(row)}</ul>`;
}

function Tasks({ name }) {
  const row = (task) => html`
    <li key=${task.id}>
      <a href=${href("apps", task.app)}>${task.app}/${task.service}</a><${State} state=${task.state} />
    </li>`;
  const own = tasks.value.filter((task) => task.node === name);
  return own.length > 0 && html`<h3>Tasks</h3><ul class="pairs">${own.map(row)}</ul>`;
}

function Details({ member, routes, addressOf }) {
  const { name, labels } = member;
  const groups = member.address.split(/(?<=:)/).map((group) => html`${group}<wbr />`);
  const facts = [
    ["Address", html`<code>${groups}</code>`],
    ["IPv4", member.ipv4 && html`<code>${member.ipv4}</code>`],
    ["Endpoints", member.endpoints.map((endpoint) => html`<div><code>${endpoint}</code></div>`)],
    ["Role", member.role === "worker" ? "worker" : "full member"],
    ["Type", [member.type, member.compute_type].filter(Boolean).join(" on ")],
    ["Build", member.build],
    ["Joined", html`<${Age} time=${member.joined_at} /> ago`],
    ["Labels", Object.keys(labels).length > 0 ? html`<${Labels} labels=${labels} />` : null],
  ];
  return html`
    <${Route} name=${name} routes=${routes} />
    <div class="buttons">
      ${[ping, trace, evict].map((action) => html`<${ActionButton} action=${action(name)} />`)}
    </div>
    <${Command} words="ssh ${quote(name)}" />
    <${Command} words="doctor ${quote(name)}" />
    <${Command} words="agent logs ${quote(name)}" />
    <${Facts} rows=${facts} />
    <${Tasks} name=${name} />
    <${Links} name=${name} addressOf=${addressOf} />`;
}

/** `addressOf(name)` selects another member on this page, and `addressOf(null)` closes the panel. */
export function MemberPanel({ name, routes, addressOf }) {
  const heading = useRef();
  // Focus the panel when it opens. When it closes, return the focus to the member in the table or on the map.
  useLayoutEffect(() => {
    heading.current.focus();
    return () => document.querySelector(`main [data-name="${CSS.escape(name)}"]`)?.focus();
  }, [name]);
  const member = membersByName.value.get(name);
  return html`
    <section class="card panel" aria-label="Member ${name}">
      <div class="card-head">
        <h2 ref=${heading} tabindex="-1">${name}</h2>
        ${member && html`<${State} state=${member.status} />`}
        <a class="close" href=${addressOf(null)} aria-label="Close the panel">✕</a>
      </div>
      ${member
        ? html`<${Details} member=${member} routes=${routes} addressOf=${addressOf} />`
        : html`<p class="muted">This cluster has no such member.</p>`}
    </section>`;
}
