// Buttons that do something in the cluster. Each shows the command that does the same.

import { call } from "./api.js";
import { quote } from "./format.js";
import { canAct, isLive } from "./store.js";
import { html, signal, useEffect, useState } from "./vendor/preact.js";
import { CloseButton, Command, Dialog, Failure, prose } from "./widgets.js";

// An action has `label`, `title`, and `words` and `request` as functions of what was typed into its `field`.
// One with an `effect` waits until the user has read that and agreed.
// One with a `plan` sends that request first, and shows the command's own plan, or why the command would stop.

export const ping = (member) => ({
  label: "Ping",
  title: `Ping ${member}`,
  words: () => `net ping ${quote(member)}`,
  request: () => ({ action: "ping", member }),
});

export const trace = (member) => ({
  label: "Trace",
  title: `Trace the route to ${member}`,
  words: () => `net trace ${quote(member)}`,
  request: () => ({ action: "trace", member }),
});

export const evict = (member) => ({
  label: "Evict",
  title: `Evict ${member}`,
  effect: "Its key leaves the cluster for good, and its tasks stop. The machine is not destroyed.",
  isDangerous: true,
  field: { label: `Type ${member} to confirm`, value: "", isValid: (text) => text === member },
  words: () => `evict ${quote(member)}`,
  plan: { action: "plan_eviction", member },
  request: (confirm) => ({ action: "evict", member, confirm }),
});

export const pause = {
  label: "Pause healing",
  title: "Pause healing",
  effect: "The members create and remove no machines until you resume. Services still move.",
  words: () => "config set fleet.paused true",
  request: () => ({ action: "pause" }),
};

export const resume = {
  label: "Resume healing",
  title: "Resume healing",
  effect: "The members create and remove machines again, as the rules ask.",
  words: () => "config set fleet.paused false",
  request: () => ({ action: "resume" }),
};

export const restart = (app, service) => ({
  label: "Restart",
  title: `Restart ${app}/${service}`,
  effect: "Its tasks are replaced, as in an update.",
  words: () => `service restart ${quote(`${app}/${service}`)}`,
  request: () => ({ action: "restart", app, service }),
});

export const scale = (app, service, replicas) => ({
  label: "Scale",
  title: `Scale ${app}/${service}`,
  effect: "Tasks are started or stopped until this many run.",
  field: { label: "Tasks", type: "number", value: String(replicas), isValid: (text) => /^\d+$/.test(text) },
  words: (text) => `service scale ${quote(`${app}/${service}=${text}`)}`,
  request: (text) => ({ action: "scale", app, service, replicas: Number(text) }),
});

export const rollback = (app) => ({
  label: "Roll back",
  title: `Roll back ${app}`,
  effect:
    "The app returns to the revision that ran before this one, so a second rollback undoes the first. " +
    "Its data stays as it is.",
  words: () => `service rollback ${quote(app)}`,
  request: () => ({ action: "rollback", app }),
});

const openAction = signal(null);
addEventListener("hashchange", () => (openAction.value = null));

export function ActionButton({ action }) {
  if (!canAct.value) return null;
  return html`
    <button
      type="button"
      class=${action.isDangerous ? "danger" : null}
      aria-label=${action.title}
      disabled=${!isLive.value}
      onClick=${() => (openAction.value = action)}
    >${action.label}${action.effect && "…"}</button>`;
}

/** `{lines, error}`. Both are missing until the server has responded. */
function usePlan(request) {
  const [plan, setPlan] = useState(request ? {} : { lines: [] });
  useEffect(() => {
    if (request) call("/api/action", request).then(setPlan, (error) => setPlan({ error }));
  }, []);
  return plan;
}

function ActionForm({ action }) {
  const { field, effect } = action;
  const plan = usePlan(action.plan);
  const [text, setText] = useState(field?.value);
  const [{ isRunning, answer, error }, setProgress] = useState({});
  async function perform(event) {
    event?.preventDefault();
    if (isRunning || answer) return;
    setProgress({ isRunning: true });
    const outcome = call("/api/action", action.request(text));
    setProgress(await outcome.then((answer) => ({ answer }), (error) => ({ error })));
  }
  useEffect(() => void (effect || perform()), []);
  const input = field && !answer && html`
    <label class="field">
      ${field.label}
      <input
        type=${field.type ?? "text"} min=${field.type && 0} autocomplete="off"
        value=${text} onInput=${(event) => setText(event.target.value)}
      />
    </label>`;
  const isReady = plan.lines && (!field || field.isValid(text));
  const submit = effect && !answer && html`
    <button class="primary ${action.isDangerous ? "danger" : ""}" disabled=${!isReady}>
      ${action.label}
    </button>`;
  return html`
    <form onSubmit=${perform}>
      ${effect && html`<p>${effect}</p>`}
      <div aria-live="polite" hidden=${!action.plan || Boolean(answer)}>
        ${!plan.lines && !plan.error && html`<p class="muted">Checking its data…</p>`}
        ${plan.lines?.length > 0 && html`<pre>${plan.lines.join("\n")}</pre>`}
      </div>
      ${input}
      <${Command} words=${action.words(text)} />
      <div role="status" class="result">
        ${isRunning && html`<p class="muted">Working…</p>`}
        ${answer && html`<p>${prose(answer.message)}</p>`}
        ${answer?.lines.length > 0 && html`<pre>${answer.lines.join("\n")}</pre>`}
      </div>
      <${Failure} error=${error ?? plan.error} />
      <div class="buttons end">
        <${CloseButton} text=${effect && !answer && !isRunning ? "Cancel" : "Close"} />${submit}
      </div>
    </form>`;
}

export function ActionDialog() {
  const action = openAction.value;
  return action && html`
    <${Dialog} title=${action.title} onClose=${() => (openAction.value = null)}>
      <${ActionForm} action=${action} />
    <//>`;
}
