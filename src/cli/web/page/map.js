// The Map page. Its three views are the ring with its token, the hops from one member, and a table of routes.

import { address, go, href } from "./address.js";
import { DETAILS_MAX, Drawing, Legend, radiusFor } from "./drawing.js";
import { byName, count, milliseconds, quote, sentence } from "./format.js";
import { chords, hopsLayout, lines, pathTo, ringLayout } from "./layout.js";
import { MemberPanel } from "./member-panel.js";
import { useRoutes } from "./mesh-view.js";
import { canAct, connection, graph, isLive, lap, membersByName, wantsLaps } from "./store.js";
import { html, useEffect, useMemo, useRef } from "./vendor/preact.js";
import { Card, Choices, Command, Failure, PageHead, State, Table, toneOf } from "./widgets.js";

// A real lap takes milliseconds, so the animation slows it down to this duration.
const LAP_SHOWN_MS = 4000;
const HOPS_LISTED_MAX = 20;

function marks(names, addressOf, selected, view) {
  const hops = new Map(view?.routes.map((route) => [route.node, route.hops]));
  return names.map((name) => {
    const status = membersByName.value.get(name)?.status ?? "booting";
    const label = [name, status, hops.get(name) && count(hops.get(name), "hop")].filter(Boolean).join(", ");
    return { name, tone: toneOf(status), label, address: addressOf(name), isSelected: name === selected };
  });
}

function pairsOf(path) {
  return path.slice(1).map((name, index) => [path[index], name]);
}

/** The animated token. The duration of each hop is proportional to its measured time in the latest lap. */
function Token({ points, radius }) {
  const [dot, animation] = [useRef(), useRef()];
  const hops = lap.value?.hops.filter((hop) => points.has(hop.member)) ?? [];
  useEffect(() => {
    const isStill = matchMedia("(prefers-reduced-motion: reduce)").matches;
    if (isStill || hops.length < 2 || animation.current?.playState === "running") return;
    const frames = [];
    let [turn, elapsed] = [points.get(hops.at(-1).member).turn, 0];
    const timeOf = (hop) => Math.max(hop.time_ms, 0.001);
    const total = hops.reduce((sum, hop) => sum + timeOf(hop), 0);
    frames.push({ rotate: `${turn}turn`, opacity: 1, offset: 0 });
    for (const hop of hops) {
      turn += (points.get(hop.member).turn - (turn % 1) + 1) % 1;
      elapsed += timeOf(hop);
      frames.push({ rotate: `${turn}turn`, opacity: 1, offset: Math.min(1, elapsed / total) });
    }
    animation.current = dot.current.animate(frames, { duration: LAP_SHOWN_MS, fill: "forwards" });
  });
  return html`<g ref=${dot} class="token" aria-hidden="true"><circle cy=${-radius} r="6" /></g>`;
}

export function Ring({ addressOf, selected = null, routes = {}, hasToken = false }) {
  const { ring, links } = graph.value;
  const radius = radiusFor(ring.length);
  const points = useMemo(() => ringLayout(ring, radius), [ring]);
  const draw = (isWanted) =>
    chords(links.filter(isWanted).map(({ a, b }) => [ring[a], ring[b]]), points, radius);
  const index = ring.indexOf(selected);
  const path = routes.parents ? pathTo(selected, routes.parents) : [];
  return html`
    <${Drawing}
      label="Ring of ${count(ring.length, "member")}" points=${points}
      members=${marks(ring, addressOf, selected, routes.view)}
      front=${hasToken && lap.value && isLive.value && html`<${Token} points=${points} radius=${radius} />`}
    >
      <circle class="track" r=${radius} />
      <path class="line" d=${ring.length <= DETAILS_MAX ? draw((link) => !link.suspect) : ""} />
      <path class="line suspect" d=${draw((link) => link.suspect)} />
      <path class="line own" d=${draw(({ a, b, suspect }) => !suspect && (a === index || b === index))} />
      <path class="line route" d=${chords(pairsOf(path), points, radius)} />
    <//>`;
}

function Hops({ addressOf, selected, routes: { view, parents } }) {
  if (!view) return null;
  const { points, radii } = hopsLayout(view, parents, radiusFor(view.routes.length + 1));
  const circle = (radius, index) => html`
    <circle class="guide" r=${radius} />
    <text class="guide-label" y=${-radius - 5} text-anchor="middle">${count(index + 1, "hop")}</text>`;
  return html`
    <${Drawing}
      label="Hops from ${view.node}" points=${points}
      members=${marks([...points.keys()], addressOf, selected, view)}
    >
      ${radii.map(circle)}
      <path class="line own" d=${lines(parents, points)} />
      <path class="line route" d=${lines(pairsOf(pathTo(selected, parents)), points)} />
    <//>`;
}

function RouteTable({ addressOf, selected, routes: { view } }) {
  const columns = ["Member", "Status", ["Hops", "number"], ["Round trip", "number"], "Reason"];
  const row = ({ node, status, hops, rtt_ms, reason }) => html`
    <tr key=${node} class=${node === selected ? "selected" : null}>
      <th scope="row"><a href=${addressOf(node)} data-name=${node}>${node}</a></th>
      <td><${State} state=${status} /></td>
      <td class="number">${hops ?? "–"}</td>
      <td class="number">${milliseconds(rtt_ms)}</td>
      <td class="wrap">${reason}</td>
    </tr>`;
  if (!view) return null;
  return html`<${Table} label="Routes from ${view.node}" columns=${columns}>${view.routes.map(row)}<//>`;
}

function LapTimes() {
  if (!lap.value || !isLive.value) return html`<p class="muted">Waiting for the first lap…</p>`;
  const { lap: number, time_ms, hops, passed_over } = lap.value;
  const slowest = Math.max(...hops.map((hop) => hop.time_ms));
  // In a large ring, list only the slowest hops.
  const slowestFirst = hops.toSorted((one, other) => other.time_ms - one.time_ms);
  const shown = hops.length > HOPS_LISTED_MAX ? slowestFirst.slice(0, HOPS_LISTED_MAX) : hops;
  const row = (hop) => html`
    <li key=${hop.member}>
      <span>${hop.member}</span>
      <span class="bar"><span style=${{ width: `${(100 * hop.time_ms) / slowest}%` }} /></span>
      <span>${milliseconds(hop.time_ms)}</span>
    </li>`;
  return html`
    <p class="lap"><strong>${milliseconds(time_ms)}</strong> for lap ${number}</p>
    ${passed_over.length > 0 && html`<p class="failure">Passed over: ${passed_over.join(", ")}</p>`}
    <h3>${shown === hops ? "Time of the hop to each member" : "Slowest hops"}</h3>
    <ul class="bars">${shown.map(row)}</ul>`;
}

function Explanation({ view, from, hasToken, onToken }) {
  if (view !== "ring") {
    return html`
      <${Card} title="Routes from ${from}">
        <p>Packets take the fastest route, which may not have the fewest hops. Select a member to see its route
          and why it was chosen.</p>
        <${Command} words="net links --node ${quote(from ?? "")}" />
      <//>`;
  }
  const toggle = canAct.value && html`
    <label><input type="checkbox" checked=${hasToken} onChange=${onToken} /> Send the token</label>`;
  return html`
    <${Card} title="Token" aside=${toggle}>
      ${hasToken
        ? html`<${LapTimes} />`
        : html`<p>While someone is watching, a signed token travels from member to member and times each hop.</p>`}
      <${Command} words="net ring" />
    <//>`;
}

function Origin({ from, onChange }) {
  const { ring } = graph.value;
  const option = (name) => html`<option key=${name} value=${name}>${name}</option>`;
  const options = useMemo(() => ring.toSorted(byName).map(option), [ring.join()]);
  return html`<label>Routes from <select value=${from} onChange=${onChange}>${options}</select></label>`;
}

const VIEWS = new Map([["ring", Ring], ["hops", Hops], ["table", RouteTable]]);

export function MapPage() {
  const { name: selected, options } = address.value;
  const view = VIEWS.has(options.view) ? options.view : "ring";
  const from = options.from ?? connection.value.member;
  const routes = useRoutes(from);
  const hasToken = view === "ring" && canAct.value && options.token !== "off";
  useEffect(() => {
    wantsLaps.value = hasToken;
    return () => {
      wantsLaps.value = false;
      lap.value = null;
    };
  }, [hasToken]);
  const addressOf = (name) => href("map", name, options);
  const withOption = (change) => href("map", selected, { ...options, ...change });
  const choices = [...VIEWS.keys()].map((it) => [sentence(it), withOption({ view: it }), it === view]);
  const View = VIEWS.get(view);
  const legend = [["", "link"], ["suspect", "suspected link"], ["route", "route to the selected member"]];
  return html`
    <${PageHead} title="Map">
      <${Choices} label="View" choices=${choices} />
      <${Origin} from=${from} onChange=${(event) => go(withOption({ from: event.target.value }))} />
    <//>
    <div class="split">
      <div class="card flush">
        <${Failure} error=${!selected && routes.error} />
        <${View} addressOf=${addressOf} selected=${selected} routes=${routes} hasToken=${hasToken} />
        ${view !== "table" && html`
          <${Legend} entries=${legend}>
            ${["alive", "suspect", "failed"].map((state) => html`<${State} state=${state} />`)}
          <//>`}
      </div>
      ${selected
        ? html`<${MemberPanel} name=${selected} routes=${routes} addressOf=${addressOf} />`
        : html`
          <${Explanation}
            view=${view} from=${from} hasToken=${hasToken}
            onToken=${() => go(withOption({ token: hasToken ? "off" : null }))}
          />`}
    </div>`;
}
