// The admin API client. An error response is thrown as an error with the API's message. If a token
// is required, the page exchanges one, or the code of a login link, for a cookie that scripts cannot
// read, and a key that no other origin receives, including other ports of this host.

import { byId, setText } from "./page.js";

const GIVE_UP_MS = 10000;
const KEY = "lb-session-key";

export class NoTokenError extends Error {}

export class Refusal extends Error {
  constructor(problem, status, path) {
    super(problem.detail ?? `${path} returned ${status}`);
    this.code = problem.code ?? "";
    this.hint = problem.hint ?? "";
  }
}

export async function ask(path, method = "GET", body = undefined, headers = {}, timeoutMs = GIVE_UP_MS) {
  const options = { method, headers: { ...headers }, signal: AbortSignal.timeout(timeoutMs) };
  if (sessionKey()) options.headers["X-Session-Key"] = sessionKey();
  if (body !== undefined) {
    options.headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(body);
  }
  const response = await fetch(path.slice(1), options); // Relative, as a proxy may add a path prefix.
  if (response.ok) return response.status === 204 ? null : response.json();
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401) throw new NoTokenError(problem.detail ?? "a token is required");
  throw new Refusal(problem, response.status, path);
}

export function sessionKey() {
  return localStorage.getItem(KEY) ?? "";
}

// Hide the controls that the role does not permit. See `needs-write` and `needs-admin` in app.css.

export async function learnRole() {
  const { name, role } = await ask("/v1/session");
  document.body.dataset.role = role;
  setText(byId("who"), name ? `${name} (${role})` : "");
  byId("read-only").hidden = role === "write" || role === "admin";
  setText(byId("read-only-role"), role);
  byId("sign-out").hidden = !sessionKey();
  return role;
}

function showForm(shown) {
  byId("session").hidden = !shown;
  for (const id of ["panels", "tabs", "sign-out"]) byId(id).hidden = shown;
}

export function askForToken(why) {
  if (!byId("session").hidden) return;
  showForm(true);
  for (const dialog of document.querySelectorAll("dialog")) dialog.close(); // It would cover the form.
  const wasSignedIn = document.body.dataset.role || sessionKey();
  const trouble = byId("session-trouble"); // It may already say why a login link has failed.
  if (wasSignedIn && !trouble.textContent) setText(trouble, `You are signed out: ${why}.`);
  delete document.body.dataset.role;
  setText(byId("who"), "");
  byId("token").focus();
}

async function signIn(credentials) {
  try {
    const { key } = await ask("/v1/session", "POST", credentials);
    localStorage.setItem(KEY, key ?? "");
  } catch (error) {
    setText(byId("session-trouble"), error.message);
    return false;
  }
  delete document.body.dataset.role;
  setText(byId("session-trouble"), "");
  showForm(false);
  return true;
}

// A login link has its code in the fragment, which browsers send neither to servers nor in Referer.

export async function useLoginLink() {
  const code = location.hash.match(/^#login=(.*)/)?.[1];
  if (code === undefined) return;
  history.replaceState(null, "", location.pathname + location.search);
  await signIn({ code });
}

export function listenForToken(signedIn) {
  byId("session").addEventListener("submit", async (event) => {
    event.preventDefault();
    const token = byId("token").value;
    byId("token").value = "";
    if (await signIn({ token })) signedIn();
  });
  byId("sign-out").addEventListener("click", async () => {
    await ask("/v1/session", "DELETE").catch(() => null);
    localStorage.removeItem(KEY);
    location.reload();
  });
}
