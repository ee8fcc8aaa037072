// Fetches data that is not part of the stream in store.js.

import { call } from "./api.js";
import { isLive } from "./store.js";
import { useEffect, useState } from "./vendor/preact.js";

/**
 * Returns `{value, error}`. Both are missing until the server has responded.
 * The request is repeated whenever `path` or `version` changes, and after a lost connection.
 */
export function useResource(path, version) {
  const [response, setResponse] = useState({});
  useEffect(() => {
    if (!isLive.value) return undefined;
    const stop = new AbortController();
    call(path, undefined, stop.signal)
      .then((value) => ({ value }), (error) => ({ error }))
      .then((fresh) => stop.signal.aborted || setResponse(fresh));
    return () => stop.abort();
  }, [path, version, isLive.value]);
  return response;
}
