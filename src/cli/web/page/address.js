// Routing. URLs have the form #/PAGE/NAME?OPTIONS, and contain all state that is worth sharing or bookmarking.

import { signal } from "./vendor/preact.js";

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function parse(hash) {
  const [path, query] = (hash.startsWith("#/") ? hash.slice(2) : "").split("?");
  const [page, name] = path.split("/");
  const options = Object.fromEntries(new URLSearchParams(query));
  return { page: page || "overview", name: name ? decode(name) : null, options };
}

export const address = signal(parse(location.hash));

export function readAddress() {
  address.value = parse(location.hash);
}

/** Returns the URL of a page. Options without a value are left out. */
export function href(page, name = null, options = {}) {
  const given = Object.entries(options).filter(([, value]) => value != null && value !== "");
  const query = given.length > 0 ? `?${new URLSearchParams(given)}` : "";
  return `#/${page}${name ? `/${encodeURIComponent(name)}` : ""}${query}`;
}

export function go(target) {
  location.hash = target;
}
