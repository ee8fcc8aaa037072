// Requests to `raptor ui`. The token is kept in localStorage, which is isolated per port. Cookies are not:
// the browser would also send one to any website that `raptor net forward` serves on this host.

import { signal } from "./vendor/preact.js";

const TOKEN_KEY = "raptor.token";

/** The reason why this browser is not logged in, or null if it is logged in. */
export const loginProblem = signal(null);

/** A failed request. `hint` says what to do next, and may be empty. */
export class ApiError extends Error {
  constructor(message, hint) {
    super(message);
    this.hint = hint ?? "";
  }
}

async function send(path, body, abort) {
  const token = localStorage.getItem(TOKEN_KEY);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const options = { headers, signal: abort, credentials: "omit" };
  if (body !== undefined) {
    headers["Content-Type"] = "application/json";
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  }
  const response = await fetch(path, options).catch(() => {
    throw new ApiError("raptor ui is not responding.", "Start it again, and open the link that it prints.");
  });
  if (response.ok) return response;
  if (response.status === 401) loginProblem.value ??= "This browser is not logged in.";
  const { message, hint } = await response.json().catch(() => ({}));
  throw new ApiError(message ?? `raptor ui responded with status ${response.status}.`, hint);
}

/** Sends a POST if there is a body, and otherwise a GET. Resolves to the response's JSON. */
export async function call(path, body, abort) {
  return (await send(path, body, abort)).json();
}

/** Calls `receive` with the JSON lines of each chunk, until the stream closes. EventSource cannot send headers. */
export async function readLines(path, abort, receive) {
  const response = await send(path, undefined, abort);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    receive(lines.filter(Boolean).map((line) => JSON.parse(line)));
  }
}

/** Exchanges the secret of a one-time link for a token, and removes the secret from the URL. */
export async function logIn() {
  const secret = location.hash.slice(1);
  const hasSecret = secret !== "" && !secret.startsWith("/");
  if (!hasSecret) {
    loginProblem.value = localStorage.getItem(TOKEN_KEY) ? null : "This browser is not logged in.";
    return;
  }
  history.replaceState(null, "", "#/");
  try {
    localStorage.setItem(TOKEN_KEY, (await call("/login", { secret })).token);
    loginProblem.value = null;
  } catch {
    // Opening the link again is not an error in a browser that is already logged in.
    const hasToken = localStorage.getItem(TOKEN_KEY) !== null;
    loginProblem.value = hasToken ? null : "This link has already been used, or is more than five minutes old.";
  }
}

/** Calls `changed` when another tab has logged in. */
export function onLoginElsewhere(changed) {
  addEventListener("storage", (event) => event.key === TOKEN_KEY && changed());
}
