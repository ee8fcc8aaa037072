// Pure functions that position the members of a graph. There is no force-directed layout, because raptor's links
// form an expander graph, which such a layout draws as an unreadable tangle.

/** A point at `turn` (0 to 1) of a circle, clockwise from its top. */
export function polar(radius, turn) {
  const angle = 2 * Math.PI * turn;
  const round = (value) => Math.round(value * 10) / 10;
  return { x: round(radius * Math.sin(angle)), y: round(-radius * Math.cos(angle)), turn };
}

/** Returns a map from each name to its position on a circle, in the given order. */
export function ringLayout(names, radius) {
  return new Map(names.map((name, index) => [name, polar(radius, index / names.length)]));
}

/**
 * Returns a map from each member to its predecessor on the route from `view.node`.
 *
 * A route only records its first hop, hop count and round-trip time. The predecessor is therefore a guess: the
 * neighbour whose own route matches these values best.
 */
export function routeParents(view, graph) {
  const routes = new Map(view.routes.filter((route) => route.hops).map((route) => [route.node, route]));
  const best = new Map();
  function consider(route, before, rttMs) {
    if (!route || !before || before.hops !== route.hops - 1) return;
    if ((before.via ?? before.node) !== route.via) return;
    const misfit = Math.abs(before.rtt_ms + (rttMs ?? 0) - route.rtt_ms);
    if (!(best.get(route.node)?.misfit <= misfit)) best.set(route.node, { misfit, name: before.node });
  }
  for (const link of graph.links) {
    const [one, other] = [routes.get(graph.ring[link.a]), routes.get(graph.ring[link.b])];
    consider(one, other, link.rtt_ms);
    consider(other, one, link.rtt_ms);
  }
  const parents = new Map();
  for (const { node, via } of routes.values()) {
    const isKnown = routes.get(via)?.via === null;
    parents.set(node, best.get(node)?.name ?? (isKnown ? via : view.node));
  }
  return parents;
}

/** Returns the members on the route to `name`, including both ends, or an empty array if there is no route. */
export function pathTo(name, parents) {
  if (!parents.has(name)) return [];
  const path = [name];
  while (parents.has(path[0]) && path.length <= parents.size) path.unshift(parents.get(path[0]));
  return path;
}

/**
 * Lays out a radial tree around `view.node`, with one circle per hop. Each member gets a sector in proportion
 * to its share of the leaves. Members without a route are placed on an extra outer circle.
 */
export function hopsLayout(view, parents, radius) {
  const children = Map.groupBy(parents.keys(), (name) => parents.get(name));
  const hops = new Map(view.routes.map((route) => [route.node, route.hops]));
  const unreached = view.routes.filter((route) => !route.hops).map((route) => route.node);
  const hopsMax = Math.max(1, ...hops.values());
  const outside = hopsMax + 0.4;
  const step = radius / (unreached.length > 0 ? outside : hopsMax);
  const turns = new Map();
  let leaves = 0;
  function place(name) {
    const first = leaves;
    if (children.has(name)) children.get(name).forEach(place);
    else leaves += 1;
    turns.set(name, (first + leaves) / 2);
  }
  [view.node, ...unreached].forEach(place);
  const points = new Map();
  for (const [name, turn] of turns) {
    const circle = name === view.node ? 0 : (hops.get(name) ?? outside);
    points.set(name, polar(circle * step, turn / leaves));
  }
  return { points, radii: Array.from({ length: hopsMax }, (_, index) => (index + 1) * step) };
}

/** Returns an SVG path of straight lines between pairs of names. */
export function lines(pairs, points) {
  return path(pairs, points, (from, to) => `L${to.x} ${to.y}`);
}

/** Like `lines`, but for a ring. Neighbours are joined along the circle, and other pairs by a curve inside it. */
export function chords(pairs, points, radius) {
  return path(pairs, points, (from, to) => {
    const ahead = (to.turn - from.turn + 1) % 1;
    const apart = Math.min(ahead, 1 - ahead);
    if (apart * points.size < 1.5) return `A${radius} ${radius} 0 0 ${ahead <= 0.5 ? 1 : 0} ${to.x} ${to.y}`;
    const middle = (one, other) => Math.round((one + other) * (0.4 - apart / 2));
    return `Q${middle(from.x, to.x)} ${middle(from.y, to.y)} ${to.x} ${to.y}`;
  });
}

function path(pairs, points, segment) {
  let text = "";
  for (const [one, other] of pairs) {
    const [from, to] = [points.get(one), points.get(other)];
    if (from && to) text += `M${from.x} ${from.y}${segment(from, to)}`;
  }
  return text;
}
