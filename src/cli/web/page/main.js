// The entry point, and the layout that all pages share. docs/guides/web-ui.md is the user guide.

import { ActionDialog } from "./actions.js";
import { Activity } from "./activity.js";
import { address, go, href, readAddress } from "./address.js";
import { logIn, loginProblem, onLoginElsewhere } from "./api.js";
import { Apps } from "./apps.js";
import { isHelpOpen, KeyboardHelp, listenToKeys } from "./keyboard.js";
import { MapPage } from "./map.js";
import { Members } from "./members.js";
import { Overview } from "./overview.js";
import { Simulator } from "./simulator.js";
import { apps, connection, followCluster, isLive, members, overview, session, tasks } from "./store.js";
import { effect, html, render, useEffect, useRef, useState } from "./vendor/preact.js";
import { Empty, PageHead, prose, Shape } from "./widgets.js";

const PAGES = new Map([
  ["overview", ["Overview", Overview]],
  ["members", ["Members", Members]],
  ["apps", ["Apps", Apps]],
  ["map", ["Map", MapPage]],
  ["activity", ["Activity", Activity]],
  ["simulator", ["Simulator", Simulator]],
]);

/** The minimum interval between announcements of the cluster's state to a screen reader. */
const ANNOUNCE_MS = 5000;

function Find() {
  function find(event) {
    event.preventDefault();
    const input = event.target.elements.find;
    const { page, options } = address.value;
    const ofMember = (name) => (page === "map" ? href("map", name, options) : href("members", name));
    const targets = [
      ...members.value.map(({ name }) => [name, ofMember(name)]),
      ...apps.value.map(({ app }) => [app, href("apps", app)]),
      ...tasks.value.map(({ app, service }) => [`${app}/${service}`, href("apps", app)]),
    ];
    const text = input.value.trim().toLowerCase();
    const found = targets.find(([name]) => name === text) ?? targets.find(([name]) => name.includes(text));
    input.setCustomValidity(found ? "" : "No member or app has this name.");
    if (!input.reportValidity()) return;
    input.value = "";
    input.blur();
    go(found[1]);
  }
  return html`
    <form role="search" onSubmit=${find}>
      <input
        id="find" name="find" aria-label="Find a member or an app" placeholder="Find  /" autocomplete="off"
        onInput=${(event) => event.target.setCustomValidity("")}
      />
    </form>`;
}

function Header() {
  const { cluster, member } = connection.value;
  const link = ([page, [title]]) =>
    html`<a href=${href(page)} aria-current=${page === address.value.page ? "page" : null}>${title}</a>`;
  return html`
    <header>
      <div class="brand">
        <img src="/assets/icon.svg" alt="" width="26" height="26" /><strong>raptor</strong>
        ${cluster && html`<span class="chip" title="Connected to ${member}">${cluster}</span>`}
        ${session.value?.read_only && html`<span class="chip">read-only</span>`}
      </div>
      <nav aria-label="Pages">${[...PAGES].map(link)}</nav>
      <${Find} />
      <button class="quiet optional" aria-label="Keyboard shortcuts" onClick=${() => (isHelpOpen.value = true)}>?</button>
    </header>`;
}

function Announcer() {
  const [text, setText] = useState("");
  useEffect(() => {
    const timer = setInterval(() => setText(isLive.value ? overview.value?.summary : ""), ANNOUNCE_MS);
    return () => clearInterval(timer);
  }, []);
  return html`<p class="unseen" aria-live="polite">${text}</p>`;
}

/** The placeholder for pages that need a cluster, shown until a member has responded. */
function Waiting() {
  const { state, message } = connection.value;
  return html`
    <${PageHead} title=${state === "no_cluster" ? "No cluster yet" : "Connecting…"} />
    ${message && html`
      <div class="card">
        <${Empty} text=${message} words=${state === "no_cluster" && "spawn --count 3"} />
        <p class="caption">The <a href=${href("simulator")}>simulator</a> works without a cluster.</p>
      </div>`}`;
}

function Main() {
  const { page } = address.value;
  const [main, lastPage] = [useRef(), useRef(page)];
  // Move the focus to the new page's heading, as if the browser had loaded a new document.
  useEffect(() => {
    if (lastPage.current !== page && !main.current.contains(document.activeElement)) {
      main.current.querySelector("h1")?.focus();
    }
    lastPage.current = page;
  }, [page]);
  const needsCluster = page !== "simulator";
  const isWaiting = needsCluster && overview.value === null;
  const isStale = needsCluster && !isWaiting && !isLive.value;
  return html`
    <main ref=${main}>
      ${isStale && html`
        <p class="banner" role="alert">
          <${Shape} tone="warning" />
          <span>
            <strong>Reconnecting.</strong> What you see may be out of date. ${prose(connection.value.message)}
          </span>
        </p>`}
      <div class=${isStale ? "stale" : null}>
        <${isWaiting ? Waiting : (PAGES.get(page)?.[1] ?? Overview)} />
      </div>
      <${Announcer} />
    </main>`;
}

function Page() {
  if (loginProblem.value) {
    return html`
      <main class="login">
        <div class="card">
          <h1>${loginProblem.value}</h1>
          <p>Press Enter in the terminal where <code>raptor ui</code> is running to get a new link.</p>
        </div>
      </main>`;
  }
  return html`<${Header} /><${Main} /><${ActionDialog} /><${KeyboardHelp} />`;
}

function title() {
  const problems = overview.value?.problems.length;
  const mark = !isLive.value && overview.value ? "(?) " : problems ? `(${problems}) ` : "";
  const names = [PAGES.get(address.value.page)?.[0], connection.value.cluster, "raptor"];
  return mark + names.filter(Boolean).join(" · ");
}

async function onAddress() {
  if (!location.hash.startsWith("#/")) await logIn();
  readAddress();
}

await logIn();
readAddress();
addEventListener("hashchange", onAddress);
onLoginElsewhere(logIn);
followCluster();
listenToKeys();
effect(() => void (document.title = title()));
render(html`<${Page} />`, document.body.appendChild(document.createElement("div")));
