// The replicated volumes of an app, and their snapshots.

import { ActionButton, recover } from "./actions.js";
import { bytes, clock, day, quote } from "./format.js";
import { useResource } from "./resource.js";
import { members, recoverableVolumes } from "./store.js";
import { html } from "./vendor/preact.js";
import { Age, Card, Command, Empty, Failure, MemberLink, State, Table } from "./widgets.js";

function copyState({ copied_at, protected_at, protected_by, is_late }) {
  if (is_late) return "late";
  // Snapshots on the same host as the data would be lost together with it.
  if (copied_at && protected_by.length === 0) return "local";
  return protected_at ? "copied" : "pending";
}

function Failover({ failover }) {
  if (!failover) return "manual";
  const { after_ms, witness, is_ready } = failover;
  return html`
    after ${after_ms / 1000} s ${!is_ready && html`<${State} state="not_ready" />`}
    ${witness && html`<div class="muted small">witness <${MemberLink} name=${witness} /></div>`}`;
}

function volumeRow(copy) {
  const { volume, owner, protected_by, protected_at, copied_at, pause_ms, sent_bytes_per_day, forks } = copy;
  const links = protected_by.map((name) => html`<div><${MemberLink} name=${name} /></div>`);
  const backups = Object.entries(copy.backups ?? {}).map(([target, time]) =>
    html`<div>${target}: ${time ? html`<${Age} time=${time} />` : "none"}</div>`);
  return html`
    <tr key=${volume}>
      <th scope="row">${volume}</th>
      <td class="wrap">
        <${State} state=${copyState(copy)} />
        ${forks.map((name) => html`<div class="muted small">fork <code>${name}</code></div>`)}
        ${recoverableVolumes.value.has(volume) && html`<div><${ActionButton} action=${recover(volume)} /></div>`}
      </td>
      <td><${MemberLink} name=${owner} /></td>
      <td>${links.length > 0 ? links : "no other host"}</td>
      <td class="number"><${Age} time=${protected_at} /></td>
      <td class="number">${copied_at ? `${pause_ms} ms` : "–"}</td>
      <td class="number">${bytes(sent_bytes_per_day)}</td>
      <td><${Failover} failover=${copy.failover} /></td>
      <td>${backups.length > 0 ? backups : "–"}</td>
    </tr>`;
}

export function Volumes({ volumes }) {
  const numbers = ["Age of copy", "Pause", "Sent a day"].map((text) => [text, "number"]);
  const columns = ["Volume", "State", "Member", "Copy on", ...numbers, "Failover", "Off-site"];
  return html`
    <${Card} kind="flush" title="Volumes">
      <${Table} label="Volumes" columns=${columns}>
        ${volumes.map(volumeRow)}
      <//>
    <//>`;
}

/** An incomplete volume lacks paths that were too long, too deep or too large. */
function snapshotVolume([name, { is_incomplete }]) {
  return html`<div key=${name}>${name} ${is_incomplete && html`<${State} state="incomplete" />`}</div>`;
}

function snapshotRow({ id, name, at, volumes, is_damaged, holder }) {
  const size = Object.values(volumes).reduce((sum, volume) => sum + volume.size_bytes, 0);
  return html`
    <tr key=${holder + id}>
      <th scope="row">
        <code>${name || id.slice(0, 8)}</code> ${is_damaged && html`<${State} state="damaged" />`}
      </th>
      <td><time datetime=${at}>${day(at)}, ${clock(at)}</time></td>
      <td class="wrap">${Object.entries(volumes).map(snapshotVolume)}</td>
      <td><${MemberLink} name=${members.value.find((member) => member.id === holder)?.name} /></td>
      <td class="number">${bytes(size)}</td>
    </tr>`;
}

export function Snapshots({ app, volumes }) {
  // The list is requested again when a volume has a new snapshot.
  const version = JSON.stringify(volumes.map(({ copied_at, forks }) => [copied_at, forks]));
  const { value: list, error } = useResource(`/api/snapshots?${new URLSearchParams({ app })}`, version);
  const rows = (list?.repositories ?? [])
    .flatMap(({ holder, snapshots }) => snapshots.map((snapshot) => ({ ...snapshot, holder })))
    .sort((one, other) => Date.parse(other.at) - Date.parse(one.at));
  const columns = ["Snapshot", "Time", "Volumes", "Copy on", ["Size", "number"]];
  const aside = list?.silent.length > 0 &&
    html`<span class="muted small">Snapshots on unreachable members are not shown: ${list.silent.join(", ")}</span>`;
  return html`
    <${Card} kind="flush" title="Snapshots" aside=${aside}>
      <${Failure} error=${error} />
      ${rows.length > 0
        ? html`<${Table} label="Snapshots" columns=${columns}>${rows.map(snapshotRow)}<//>`
        : list && html`<${Empty} text="There are no snapshots yet." />`}
    <//>
    <${Command} words="volume history ${quote(volumes[0].volume)}" />`;
}
