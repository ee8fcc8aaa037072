// Buttons and dialogs that act on the cluster. Each dialog shows the equivalent command.

import { call } from "./api.js";
import { quote } from "./format.js";
import { canAct, isLive } from "./store.js";
import { html, signal, useEffect, useState } from "./vendor/preact.js";
import { CloseButton, Command, Dialog, Failure, prose } from "./widgets.js";

// An action has a `label` and a `title`. Its functions `words` (the command line) and `request` (the API request)
// receive the text that the user typed into its optional `field`.
//
// An action with an `effect` changes the cluster. Its dialog first does a dry run, shows the resulting plan and prompt
// or the error, and waits for confirmation. The dry run uses `planRequest` if there is one, and otherwise `request`.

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
  effect: "The member's key is removed from the cluster permanently, and its tasks stop. The machine is not destroyed.",
  isDangerous: true,
  field: { label: `Type ${member} to confirm`, value: "", isValid: (text) => text === member },
  words: () => `evict ${quote(member)}`,
  planRequest: { action: "evict", member },
  request: (confirm) => ({ action: "evict", member, confirm }),
});

export const pause = {
  label: "Pause healing",
  title: "Pause healing",
  effect: "The cluster will not create or remove machines until you resume. Services can still move between members.",
  words: () => "config set fleet.paused true",
  request: () => ({ action: "pause" }),
};

export const resume = {
  label: "Resume healing",
  title: "Resume healing",
  effect: "The cluster will create and remove machines again, according to its rules.",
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

export const runJob = (app, service) => ({
  ...restart(app, service),
  label: "Run",
  title: `Run ${app}/${service}`,
  effect: "The job runs now, even if it has already succeeded.",
});

export const scale = (app, service, replicas) => ({
  label: "Scale",
  title: `Scale ${app}/${service}`,
  effect: "Tasks are started or stopped until this many are running.",
  field: { label: "Tasks", type: "number", value: String(replicas), isValid: (text) => /^\d+$/.test(text) },
  words: (text) => `service scale ${quote(`${app}/${service}=${text}`)}`,
  request: (text) => ({ action: "scale", app, service, replicas: Number(text) }),
});

export const rollback = (app, revision) => ({
  label: "Roll back",
  title: `Roll back ${app} to ${revision}`,
  effect: "The app returns to this revision. Its data stays as it is.",
  words: () => `service rollback ${quote(app)} ${quote(revision)}`,
  request: () => ({ action: "rollback", app, revision }),
});

export const recover = (volume) => ({
  label: "Recover",
  title: `Recover ${volume}`,
  effect: "The app continues from the latest snapshot, and anything written after it will be missing. If you can, bring the machine back instead.",
  isDangerous: true,
  words: () => `volume recover ${quote(volume)}`,
  request: () => ({ action: "recover", volume }),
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

/**
 * Returns the response to a dry run of `request`, or `{error}`. It is null until the server has responded.
 * The dry run is repeated whenever `version` changes.
 */
function usePlan(request, version) {
  const key = JSON.stringify([request, version]);
  const [known, setKnown] = useState({});
  useEffect(() => {
    if (!request) return undefined;
    const stop = new AbortController();
    call("/api/action", { ...request, dry_run: true }, stop.signal)
      .catch((error) => ({ error }))
      .then((plan) => stop.signal.aborted || setKnown({ key, plan }));
    return () => stop.abort();
  }, [key]);
  return (known.key === key && known.plan) || null;
}

function Output({ lines = [], notes = [] }) {
  return html`
    ${lines.length > 0 && html`<pre>${lines.join("\n")}</pre>`}
    ${notes.map((note) => html`<div class="notice">${prose(note)}</div>`)}`;
}

function ActionForm({ action }) {
  const { field, effect } = action;
  const [text, setText] = useState(field?.value);
  const isValid = !field || field.isValid(text);
  const planRequest = action.planRequest ?? (effect && isValid ? action.request(text) : null);
  const [failures, setFailures] = useState(0);
  const plan = usePlan(planRequest, failures);
  const [{ isRunning, answer, error }, setProgress] = useState({});
  async function perform(event) {
    event?.preventDefault();
    if (isRunning || answer) return;
    setProgress({ isRunning: true });
    try {
      setProgress({ answer: await call("/api/action", { ...action.request(text), plan: plan ?? undefined }) });
    } catch (error) {
      // The server rejects an outdated plan, so the user must see the current plan before another attempt.
      setProgress({ error });
      setFailures(failures + 1);
    }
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
  const isReady = plan?.lines && isValid;
  const submit = effect && !answer && html`
    <button class="primary ${action.isDangerous ? "danger" : ""}" disabled=${!isReady}>
      ${action.label}
    </button>`;
  return html`
    <form onSubmit=${perform}>
      ${effect && html`<p>${effect}</p>`}
      <div aria-live="polite" class="plan" hidden=${!planRequest || Boolean(answer)}>
        ${plan ? html`<${Output} ...${plan} />` : html`<p class="muted">Planning…</p>`}
        ${plan?.question && html`<p class="question">${prose(plan.question)}?</p>`}
      </div>
      ${input}
      <${Command} words=${action.words(text)} />
      <div role="status" class="result">
        ${isRunning && html`<p class="muted">Working…</p>`}
        ${answer && html`<p>${prose(answer.message)}</p>`}
        ${answer && html`<${Output} ...${answer} />`}
      </div>
      <${Failure} error=${error ?? plan?.error} />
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
