// The deploys of an app, with their images and the target of a rollback.

import { ActionButton, rollback } from "./actions.js";
import { quote } from "./format.js";
import { useResource } from "./resource.js";
import { canAct } from "./store.js";
import { html } from "./vendor/preact.js";
import { Age, Card, Command, Failure, State, Table } from "./widgets.js";

/** A deploy pins each image to its digest, which is too long to show. */
function imageRow([service, image]) {
  return html`<div title=${image}>${service}: <code>${image.split("@")[0]}</code></div>`;
}

function changeRow({ service, change, details }) {
  return html`<div class="muted small">${change} ${service}${details.length > 0 && `: ${details.join(", ")}`}</div>`;
}

function deployRow(app, deploy, isRollbackTarget) {
  const { attempt, revision, at, by, state, error, changes, images } = deploy;
  return html`
    <tr key=${attempt}>
      <th scope="row"><code>${revision}</code></th>
      <td class="wrap"><${State} state=${state} />${error && html`<div class="muted small">${error}</div>`}</td>
      <td><${Age} time=${at} /> ago<div class="muted small">by <bdi>${by}</bdi></div></td>
      <td class="wrap">${Object.entries(images).map(imageRow)}${changes.map(changeRow)}</td>
      ${canAct.value && html`
        <td>
          <div class="buttons end">${isRollbackTarget && html`<${ActionButton} action=${rollback(app, revision)} />`}</div>
        </td>`}
    </tr>`;
}

export function Revisions({ status }) {
  const { app, desired, state } = status;
  const { value: history, error } = useResource(`/api/revisions?${new URLSearchParams({ app })}`, desired + state);

  const deploys = history?.deploys.toReversed() ?? [];
  const target = deploys.find(({ revision }) => revision === history.rollback_target);
  const columns = ["Revision", "State", "Deployed", "Images and changes"];
  if (canAct.value) columns.push([html`<span class="unseen">Actions</span>`]);

  return html`
    <${Card} kind="flush" title="Revisions">
      <${Failure} error=${error} />
      <${Table} label="Revisions" columns=${columns}>
        ${deploys.map((deploy) => deployRow(app, deploy, deploy === target))}
      <//>
    <//>
    <${Command} words="service history ${quote(app)}" />`;
}
