// The table of members.

import { address, go, href } from "./address.js";
import { MemberUsage } from "./charts.js";
import { milliseconds } from "./format.js";
import { Labels, MemberPanel } from "./member-panel.js";
import { useRoutes } from "./mesh-view.js";
import { connection, members, membersByName, tasks } from "./store.js";
import { html, useState } from "./vendor/preact.js";
import { Age, Command, Empty, PageHead, State, Table } from "./widgets.js";

const COLUMNS = [
  "Name", "Status", "Connection", ["Round trip", "number optional"], ["Tasks", "number optional"],
  ["Type", "optional"], ["Compute", "optional"], ["Build", "optional"], ["Labels", "optional"],
];

/** Each word of the filter must be part of something that the row shows. */
function matches(member, filter) {
  const labels = Object.entries(member.labels).map(([key, value]) => `${key}=${value}`);
  const shown = [member.name, member.status, member.type, member.compute_type, member.address, member.ipv4];
  shown.push(member.build);
  if (member.role === "worker") shown.push("worker");
  const text = [...shown, ...labels].join(" ").toLowerCase();
  return filter.toLowerCase().split(/\s+/).every((word) => text.includes(word));
}

function reached(member) {
  if (member.name === connection.value.member) return "connected to this UI";
  if (member.last_seen_at) return html`last seen <${Age} time=${member.last_seen_at} /> ago`;
  if (member.status !== "alive" && member.status !== "suspect") return "–";
  if (member.via) return `through ${member.via}`;
  return member.rtt_ms === null ? "–" : "direct";
}

function row(member, taskCount, isSelected) {
  const { name } = member;
  const target = href("members", name);
  return html`
    <tr key=${name} class="${isSelected ? "selected" : "clickable"} ${member.status === "failed" ? "broken" : ""}" onClick=${() => go(target)}>
      <th scope="row"><a href=${target} data-name=${name}>${name}</a></th>
      <td><${State} state=${member.status} /></td>
      <td>${reached(member)}</td>
      <td class="number optional">${milliseconds(member.rtt_ms)}</td>
      <td class="number optional">${taskCount}</td>
      <td class="optional">${member.type}${member.role === "worker" && ", worker"}</td>
      <td class="optional">${member.compute_type || "–"}${member.inside && `, inside ${member.inside}`}</td>
      <td class="optional">${member.build}</td>
      <td class="optional wrap"><${Labels} labels=${member.labels} /></td>
    </tr>`;
}

export function Members() {
  const [filter, setFilter] = useState("");
  const selected = address.value.name;
  const routes = useRoutes(selected && connection.value.member);
  const shown = members.value.filter((member) => matches(member, filter));
  const tasksOf = Map.groupBy(tasks.value, (task) => task.node);
  const rows = shown.map((it) => row(it, tasksOf.get(it.name)?.length ?? 0, it.name === selected));
  return html`
    <${PageHead} title="Members">
      <span class="muted" role="status">${filter && `${shown.length} of ${members.value.length} match`}</span>
      <input
        type="search" aria-label="Filter the members" placeholder="Filter: failed, zone=home"
        value=${filter} onInput=${(event) => setFilter(event.target.value)}
      />
    <//>
    <div class=${selected ? "split" : null}>
      <div class="stack">
        <div class="card flush">
          ${rows.length > 0
            ? html`<${Table} label="Members" columns=${COLUMNS}>${rows}<//>`
            : html`<${Empty} text="No members match the filter." />`}
        </div>
        <${Command} words="members -o wide" />
        ${membersByName.value.has(selected) && html`
          <${MemberUsage} name=${selected} apps=${(tasksOf.get(selected) ?? []).map((task) => task.app)} />`}
      </div>
      ${selected && html`
        <${MemberPanel} name=${selected} routes=${routes} addressOf=${(name) => href("members", name)} />`}
    </div>`;
}
