// Asking the instance: every answer that is an error becomes one with the instance's own words,
// and where it wants a token the page asks for one. The token is swapped for a cookie that no
// script can read, and a key that no other site gets, not even one on another port of this host.

import { byId, setText } from "./page.js";

const GIVE_UP_MS = 10000;
const KEY = "lb-session-key";
const SIGNED_IN = "lb-signed-in"; // Only that there is a session, so that it can be ended.

export class NoTokenError extends Error {}

export class Refusal extends Error {
  constructor(problem, status, path) {
    super(problem.detail ?? `${path} returned ${status}`);
    this.code = problem.code ?? "";
    this.hint = problem.hint ?? "";
  }
}

export async function ask(path, method = "GET", body = undefined, headers = {}) {
  const options = { method, headers: { ...headers }, signal: AbortSignal.timeout(GIVE_UP_MS) };
  if (sessionKey()) options.headers["X-Session-Key"] = sessionKey();
  if (body !== undefined) {
    options.headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(body);
  }
  const answer = await fetch(path.slice(1), options); // Relative: a proxy may have us below a path.
  if (answer.ok) return answer.status === 204 ? null : answer.json();
  const problem = await answer.json().catch(() => ({}));
  if (answer.status === 401) throw new NoTokenError(problem.detail ?? "a token is required");
  throw new Refusal(problem, answer.status, path);
}

export function sessionKey() {
  return localStorage.getItem(KEY) ?? "";
}

// What the role does not cover is not offered: see `needs-write` and `needs-admin` in app.css.

export async function learnRole() {
  const { name, role } = await ask("/v1/session");
  document.body.dataset.role = role;
  setText(byId("who"), name ? `${name} (${role})` : "");
  return role;
}

function showForm(shown) {
  byId("session").hidden = !shown;
  for (const id of ["panels", "tabs", "sign-out"]) byId(id).hidden = shown;
}

export function askForToken(why) {
  if (!byId("session").hidden) return;
  showForm(true);
  setText(byId("session-trouble"), sessionStorage.getItem(SIGNED_IN) ? why : "");
  sessionStorage.removeItem(SIGNED_IN);
  byId("token").focus();
}

export function listenForToken(signedIn) {
  if (sessionStorage.getItem(SIGNED_IN)) byId("sign-out").hidden = false;
  byId("session").addEventListener("submit", async (event) => {
    event.preventDefault();
    const token = byId("token").value;
    byId("token").value = "";
    try {
      const { key } = await ask("/v1/session", "POST", { token });
      localStorage.setItem(KEY, key ?? "");
    } catch (error) {
      setText(byId("session-trouble"), error.message);
      return;
    }
    sessionStorage.setItem(SIGNED_IN, "yes");
    showForm(false);
    signedIn();
  });
  byId("sign-out").addEventListener("click", async () => {
    sessionStorage.removeItem(SIGNED_IN);
    await ask("/v1/session", "DELETE").catch(() => null);
    localStorage.removeItem(KEY);
    location.reload();
  });
}
