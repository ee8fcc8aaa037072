// The web UI's copy of the cluster's state, and the stream that keeps it up to date.

import { loginProblem, readLines } from "./api.js";
import { batch, computed, effect, signal } from "./vendor/preact.js";

const EVENTS_MAX = 2000;
const RETRY_MS = 1000;
// The stream counts as lost after the server has missed three heartbeats.
const SILENCE_MAX_MS = 15000;
// Browsers open at most six connections per server, so a seventh tab would hang. A hidden tab therefore
// keeps no stream open. It polls instead, to keep the problem count in its title up to date.
const HIDDEN_READ_MS = 500;
const HIDDEN_POLL_MS = 20000;

export const session = signal(null);
export const connection = signal({ state: "connecting" });
export const overview = signal(null);
export const members = signal([]);
export const apps = signal([]);
export const graph = signal({ ring: [], links: [] });
export const presence = signal([]);
/** Oldest first. */
export const events = signal([]);
export const lap = signal(null);

/** True while the map shows the token. The web UI only sends the token round the ring during that time. */
export const wantsLaps = signal(false);
export const isVisible = signal(!document.hidden);
/** The Unix time in milliseconds. It ticks every second, so that displayed ages stay current. */
export const now = signal(Date.now());

/** False while what the page shows may be out of date. */
export const isLive = computed(() => connection.value.state === "connected");
export const canAct = computed(() => session.value?.read_only === false);
export const membersByName = computed(() => new Map(members.value.map((member) => [member.name, member])));

/** All tasks, each with the names of its app and service. */
export const tasks = computed(() =>
  apps.value.flatMap(({ app, services }) =>
    services.flatMap(({ service, tasks }) => tasks.map((task) => ({ ...task, app, service }))),
  ),
);

/** The problems of `raptor status` together with their consequences, but without the warnings. */
const allProblems = computed(() =>
  (overview.value?.problems ?? [])
    .flatMap((problem) => [problem, ...(problem.consequences ?? [])])
    .filter((problem) => problem.severity === "problem"),
);

/** Returns the names of the subjects of one `type`, such as "volume". */
export function subjectNames(problem, type) {
  return problem.subjects.filter((subject) => subject.type === type).map((subject) => subject.name);
}

/** Returns the volume for which `problem` offers `raptor volume recover`, if there is one. */
export function volumeToRecover(problem) {
  return subjectNames(problem, "volume").find((volume) => problem.command === `volume recover ${volume}`);
}

export const recoverableVolumes = computed(() => new Set(allProblems.value.map(volumeToRecover).filter(Boolean)));

/** The services that have a problem, as `APP/SERVICE`. */
export const brokenServices = computed(() => new Set(allProblems.value.flatMap((problem) => subjectNames(problem, "service"))));

const TOPICS = { session, connection, overview, members, apps, graph, presence, lap };

function addEvents(arrived) {
  const known = new Set(events.value.map((event) => event.id));
  const fresh = arrived.filter((event) => !known.has(event.id));
  if (fresh.length === 0) return;
  const byTime = (one, other) => Date.parse(one.time) - Date.parse(other.time);
  events.value = [...events.value, ...fresh].sort(byTime).slice(-EVENTS_MAX);
}

function forgetCluster() {
  overview.value = null;
  for (const list of [members, apps, presence, events]) list.value = [];
  graph.value = { ring: [], links: [] };
}

let lastHeardAt = Date.now();

/** Reads the stream until it closes, times out or is aborted. */
async function readStream(path, abort) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MAX_MS);
  let hasHistory = false;
  function apply({ type, data }) {
    if (type === "connection" && data.state === "no_cluster") forgetCluster();
    if (Object.hasOwn(TOPICS, type)) TOPICS[type].value = data;
    if (type !== "events") return;
    // The events of an earlier stream may belong to another cluster.
    if (!hasHistory) events.value = [];
    hasHistory = true;
    addEvents(data);
  }
  await readLines(path, AbortSignal.any([abort, silence.signal]), (updates) => {
    clearTimeout(timer);
    timer = setTimeout(() => silence.abort(), SILENCE_MAX_MS);
    lastHeardAt = Date.now();
    batch(() => updates.forEach(apply));
  }).catch(() => {});
  clearTimeout(timer);
}

async function follow(isHidden, withLaps, stop) {
  const path = withLaps && !isHidden ? "/api/watch?laps=true" : "/api/watch";
  while (!stop.aborted) {
    const abort = isHidden ? AbortSignal.any([stop, AbortSignal.timeout(HIDDEN_READ_MS)]) : stop;
    await readStream(path, abort);
    // A hidden tab aborts its stream before it can time out, so it detects a hung server with `lastHeardAt`.
    if (!abort.aborted || (!stop.aborted && Date.now() - lastHeardAt > SILENCE_MAX_MS)) {
      const message = "raptor ui is not responding. If it has exited, start it again and open the new link.";
      connection.value = { ...connection.peek(), state: "reconnecting", message };
    }
    await new Promise((resolve) => setTimeout(resolve, isHidden ? HIDDEN_POLL_MS : RETRY_MS));
  }
}

export function followCluster() {
  document.addEventListener("visibilitychange", () => (isVisible.value = !document.hidden));
  setInterval(() => (now.value = Date.now()), 1000);
  effect(() => {
    if (loginProblem.value) return undefined;
    const stop = new AbortController();
    follow(!isVisible.value, wantsLaps.value, stop.signal);
    return () => stop.abort();
  });
}
