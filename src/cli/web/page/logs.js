// The live log of an app.

import { ApiError, readLines } from "./api.js";
import { clock, quote } from "./format.js";
import { isLive, isVisible } from "./store.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { Card, Command, Failure } from "./widgets.js";

const LINES_MAX = 1000;
const RETRY_MS = 3000;
// Terminal escape sequences, such as colours (ECMA-48, section 5.4).
const CONTROL_SEQUENCE = /\u001b\[[0-?]*[ -/]*[@-~]/g;

function line({ task, at, stream, text }, key) {
  // An id is APP.SERVICE.SLOT.SERIAL.
  const source = task.split(".").slice(1, -1).join(".");
  return html`
    <div key=${key} class=${stream}>
      <time>${clock(at)}</time> <span class="source">${source}</span> ${text.replace(CONTROL_SEQUENCE, "")}
    </div>`;
}

/** Returns `{lines, error}`. The stream starts with the most recent lines, and is open only while the tab is visible. */
function useLog(app, service, access) {
  const [log, setLog] = useState({ lines: [] });
  useEffect(() => {
    if (!isVisible.value || !isLive.value) return undefined;
    const stop = new AbortController();
    const path = `/api/logs?${new URLSearchParams({ app, access, ...(service && { service }) })}`;
    let [timer, serial] = [null, 0];
    async function follow() {
      let lines = [];
      setLog({ lines });
      const ended = await readLines(path, stop.signal, (records) => {
        const fresh = records.slice(-LINES_MAX).map((record) => line(record, serial++));
        lines = [...lines, ...fresh].slice(-LINES_MAX);
        setLog({ lines });
      }).catch((error) => error);
      if (stop.signal.aborted) return;
      setLog({ lines, error: ended instanceof ApiError ? ended : new ApiError("The log stream was interrupted.") });
      timer = setTimeout(follow, RETRY_MS);
    }
    follow();
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  }, [app, service, access, isVisible.value, isLive.value]);
  return log;
}

export function Logs({ app, services }) {
  const [service, setService] = useState("");
  const [access, setAccess] = useState(false);
  const { lines, error } = useLog(app, service, access);
  const [box, isAtEnd] = [useRef(), useRef(true)];
  // Scroll to new lines, unless the user has scrolled up to read.
  useLayoutEffect(() => {
    if (isAtEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [lines]);
  const onScroll = ({ target }) => {
    isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 20;
  };
  const choice = html`
    <label>
      <input type="checkbox" checked=${access} onChange=${(event) => setAccess(event.target.checked)} />
      Requests
    </label>
    <select aria-label="Service" value=${service} onChange=${(event) => setService(event.target.value)}>
      <option value="">All services</option>
      ${services.map((name) => html`<option value=${name}>${name}</option>`)}
    </select>`;
  return html`
    <${Card} title="Log" aside=${choice}>
      <${Failure} error=${error} />
      <div
        ref=${box} class="log" role="log" aria-live="off" aria-label="Log" tabindex="0" onScroll=${onScroll}
      >
        ${lines.length > 0 ? lines : "No log lines yet."}
      </div>
      <${Command} words="logs -f ${access ? "--access " : ""}${quote(service ? `${app}/${service}` : app)}" />
    <//>`;
}
