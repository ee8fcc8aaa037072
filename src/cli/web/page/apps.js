// The Apps page: the list of apps and their services, and the details of a single app.

import { ActionButton, restart, runJob, scale } from "./actions.js";
import { address, href } from "./address.js";
import { AppUsage } from "./charts.js";
import { count } from "./format.js";
import { Logs } from "./logs.js";
import { Revisions } from "./revisions.js";
import { apps, brokenServices, canAct } from "./store.js";
import { html } from "./vendor/preact.js";
import { Snapshots, Volumes } from "./volumes.js";
import { Age, Card, Command, Empty, MemberLink, PageHead, prose, Shape, State, Table, toneOf } from "./widgets.js";

/** A service with more tasks than this shows only their count, without a shape for each task. */
const SHAPES_MAX = 12;

function Published({ endpoint }) {
  const isLink = /^https?:\/\/(?!0\.0\.0\.0|\*)/.test(endpoint);
  const link = html`<a href=${endpoint} target="_blank" rel="noreferrer">${endpoint}</a>`;
  return html`<div>${isLink ? link : endpoint}</div>`;
}

const SCOPES = {
  loopback: "loopback only", mesh: "mesh only", private: "private networks only",
  public: "open to all, unless a firewall blocks it",
};

function OpenPorts({ ports, members, address, scope, public_addresses, awaits_consent }) {
  const addresses = public_addresses.length > 0 ? ` (${public_addresses.join(", ")})` : "";
  const at = address && scope !== "loopback" ? `, at ${address}` : "";
  return html`
    <div class="muted small">
      ${ports.join(", ")} on ${members.join(", ")}${addresses}: ${SCOPES[scope]}${at}
      ${awaits_consent && html`; <code>raptor deploy</code> will ask whether to open it`}
    </div>`;
}

function Job({ job: { state, at, schedule } }) {
  return html`
    <${State} state=${state ?? (schedule ? "scheduled" : "not_run")} />
    ${at && html`<div class="muted small">last run <${Age} time=${at} /> ago</div>`}
    ${schedule && html`<div class="muted small">schedule <code>${schedule}</code></div>`}`;
}

function serviceRow({ app }, report) {
  const { service, ready, replicas, published, unpublished, engine_problems, note, job, tasks } = report;
  const lately = tasks.find((task) => task.severity)?.note;
  const engines = (engine_problems ?? []).map(({ message, remedy }) => `${message}; ${remedy}`);
  const oldTasks = tasks.filter((task) => task.state === "ready").length - ready;
  const serving = !job && ready < replicas && oldTasks > 0 && `${count(oldTasks, "old task")} still serving`;
  const extra = ready > replicas && `${count(ready - replicas, "extra task")} will be stopped`;
  const notes = [note, serving, extra, lately, ...unpublished.map((port) => port.message), ...engines].filter(Boolean);
  const share = ready === null ? "?" : `${ready} of ${replicas}`;
  const isBroken = brokenServices.value.has(`${app}/${service}`);
  const shapes = tasks.map((task) => html`<${Shape} tone=${toneOf(task.state)} />`);
  return html`
    <tr key=${service} class=${isBroken ? "broken" : null}>
      <th scope="row">${isBroken && html`<${Shape} tone="bad" />${" "}`}${service}</th>
      <td class="wrap">
        ${job
          ? html`<${Job} job=${job} />`
          : html`<span class="ready">${share} ${shapes.length <= SHAPES_MAX && shapes}</span>`}
        ${notes.map((text) => html`<div class="muted small">${prose(text)}</div>`)}
      </td>
      <td class="wrap">
        ${published.map((endpoint) => html`<${Published} endpoint=${endpoint} />`)}
        ${report.open?.map(OpenPorts)}
      </td>
      ${canAct.value && html`
        <td>
          <div class="buttons end">
            <${ActionButton} action=${job ? runJob(app, service) : restart(app, service)} />
            <${ActionButton} action=${scale(app, service, replicas ?? "")} />
          </div>
        </td>`}
    </tr>`;
}

function AppCard({ status, title }) {
  const { app, state, revision, by, error, log, services } = status;
  const columns = [["Service", "fifth"], ["Ready", "third"], "Published"];
  if (canAct.value) columns.push([html`<span class="unseen">Actions</span>`]);
  const aside = html`
    <${State} state=${state} />
    <span class="muted small grow">revision <code>${revision}</code>${by && html` by <bdi>${by}</bdi>`}</span>`;
  return html`
    <${Card} kind="flush app" title=${title} aside=${aside}>
      ${error && html`<p class="failure">${error}</p>`}
      ${log.length > 0 && html`<pre>${log.join("\n")}</pre>`}
      <${Table} label="Services of ${app}" columns=${columns}>${services.map((report) => serviceRow(status, report))}<//>
    <//>`;
}

function Tasks({ status }) {
  const columns = ["Task", "State", "Member", ["Up", "number"], ["Restarts", "number"], "Revision"];
  const row = (task) => html`
    <tr key=${task.id}>
      <th scope="row"><code>${task.id}</code></th>
      <td class="wrap">
        <${State} state=${task.state} />
        <div class="muted small">${[task.problem, task.note].filter(Boolean).join("; ")}</div>
        ${task.notices?.map((text) => html`<div class="muted small">${text}</div>`)}
      </td>
      <td><${MemberLink} name=${task.node} /></td>
      <td class="number"><${Age} time=${task.started_at} /></td>
      <td class="number">${task.restarts}</td>
      <td><code>${task.revision}</code></td>
    </tr>`;
  const tasks = status.services.flatMap((service) => service.tasks);
  return html`
    <${Card} kind="flush" title="Tasks">
      ${tasks.length > 0
        ? html`<${Table} label="Tasks" columns=${columns}>${tasks.map(row)}<//>`
        : html`<${Empty} text="No tasks are running." />`}
    <//>`;
}

function App({ name }) {
  const status = apps.value.find((status) => status.app === name);
  return html`
    <${PageHead} title=${name}><a class="close" href=${href("apps")}>All apps</a><//>
    ${status
      ? html`
        <div class="stack">
          <${AppCard} status=${status} title="Services" />
          <${AppUsage} name=${name} />
          <${Tasks} status=${status} />
          <${Revisions} key=${name} status=${status} />
          ${status.volumes?.length > 0 && html`
            <${Volumes} volumes=${status.volumes} />
            <${Snapshots} key=${name} app=${name} volumes=${status.volumes} />`}
          <${Logs} key=${name} app=${name} services=${status.services.map(({ service }) => service)} />
        </div>`
      : html`<div class="card"><${Empty} text="This cluster has no such app." /></div>`}`;
}

export function Apps() {
  if (address.value.name) return html`<${App} name=${address.value.name} />`;
  const card = (status) => {
    const title = html`<a href=${href("apps", status.app)} data-name=${status.app}>${status.app}</a>`;
    return html`<${AppCard} key=${status.app} status=${status} title=${title} />`;
  };
  return html`
    <${PageHead} title="Apps" />
    ${apps.value.length > 0
      ? html`<div class="stack">${apps.value.map(card)}<${Command} words="services" /></div>`
      : html`
        <div class="card">
          <${Empty} text="No apps are deployed yet. In a directory with a compose.yaml, run:" words="deploy" />
        </div>`}`;
}
