// Fetches a member's routes. Only that member knows them, so they are not part of the stream in store.js.

import { call } from "./api.js";
import { routeParents } from "./layout.js";
import { graph, isLive, members } from "./store.js";
import { useEffect, useMemo, useState } from "./vendor/preact.js";

// Polling is needed because routes lag behind changes to the links, and also depend on round-trip times.
const POLL_MS = 2000;

/** Returns `{view, parents, error}` for the member `from`. All are missing until it responds, or if `from` is null. */
export function useRoutes(from) {
  const [answer, setAnswer] = useState({});
  const shape = `${graph.value.links.length} ${members.value.map((member) => member.status[0]).join("")}`;
  useEffect(() => {
    if (!from || !isLive.value) return undefined;
    const stop = new AbortController();
    let timer;
    async function ask() {
      const path = `/api/routes?${new URLSearchParams({ from })}`;
      const asked = document.hidden ? null : call(path, undefined, stop.signal);
      const fresh = await asked?.then((view) => ({ from, view }), (error) => ({ from, error }));
      if (stop.signal.aborted) return;
      if (fresh) setAnswer(fresh);
      timer = setTimeout(ask, POLL_MS);
    }
    ask();
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  }, [from, shape, isLive.value]);
  const { view, error } = answer.from === from ? answer : {};
  const parents = useMemo(() => view && routeParents(view, graph.value), [view, graph.value]);
  return { view, parents, error };
}
