// Talks to the server of `grid ui`.
//
// The page's address comes with a code that works once. The page exchanges it for a token, which
// it keeps in localStorage. The page's other tabs share that, but other ports of this host don't,
// as they would a cookie.
"use strict";

const POLL_MS = 1000;
const TIMEOUT_MS = 60_000; // This only ends a request that hangs.
const START_AGAIN = "Run grid ui in a terminal to open a new page.";

/** An error whose message is for the reader. If it is final, asking again would not help. */
class Problem extends Error {
  constructor(message, isFinal = false) {
    super(message);
    this.isFinal = isFinal;
  }
}

/** Return the server's answer. With a `body`, the request is a POST. Throws a Problem. */
async function request(path, body) {
  const options = {
    headers: { Authorization: `Bearer ${localStorage.getItem("token")}` },
    signal: AbortSignal.timeout(TIMEOUT_MS),
  };
  if (body) {
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
    options.headers["Content-Type"] = "application/json";
  }
  let response, answer;
  try {
    response = await fetch(`/api/${path}`, options);
    answer = await response.json();
  } catch {
    throw new Problem(`The command that serves this page does not answer. ${START_AGAIN}`);
  }
  if (response.ok) return answer;
  const { message, hint } = answer.error;
  throw new Problem(`${sentence(message)} ${hint ?? ""}`.trim(), response.status === 401);
}

/** Exchange the code in the address for a token, if there is a code. Throws a Problem. */
async function signIn() {
  const fragment = new URLSearchParams(location.hash.slice(1));
  const code = fragment.get("code");
  if (code) {
    fragment.delete("code");
    history.replaceState(null, "", `#${fragment}`);
    try {
      localStorage.setItem("token", (await request("session", { code })).token);
    } catch (error) {
      // This browser may have used the link before, and then has a valid token.
      await request("grid").catch(() => Promise.reject(error));
    }
  }
  if (!localStorage.getItem("token")) {
    throw new Problem(`This browser has no access to the grid. ${START_AGAIN}`, true);
  }
}

/**
 * Load and show data again and again while the tab is visible, until `show` returns false or the
 * signal aborts. `report` is called after each round, with its error or with null.
 */
async function poll(load, show, report, signal) {
  for (let goesOn = true; goesOn && !signal.aborted;) {
    const began = performance.now();
    try {
      const data = await load();
      if (signal.aborted) return;
      goesOn = show(data);
      report(null);
    } catch (error) {
      if (signal.aborted) return;
      goesOn = !error.isFinal;
      report(error);
    }
    // A huge job takes longer to load, and is then loaded less often.
    const pause = clamp(3 * (performance.now() - began), POLL_MS, 5 * POLL_MS);
    await new Promise((resume) => setTimeout(resume, pause));
    while (document.hidden) {
      await new Promise((resume) => addEventListener("visibilitychange", resume, { once: true }));
    }
  }
}
