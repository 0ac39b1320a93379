// Logging in and out. The token is in the storage of this origin: a cookie would also go to other ports of the host.

import { replaceAddress } from "/route.js";

export const token = () => localStorage.getItem("token") ?? "";

async function post(step, body = {}) {
  const signal = AbortSignal.timeout(step === "state" ? 5000 : 30000);
  const response = await fetch(`/login/${step}`, { method: "POST", body: JSON.stringify(body), signal });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** Returns whether the token is `valid`, whether the page is that of a `team`, and whether it has `oidc`. */
export const loginState = () => post("state", { token: token() });

/** Logs in if the address is a one-time link or the redirect of an OpenID Connect issuer. */
export async function finishLogin() {
  const code = location.hash.match(/^#code=(.*)/)?.[1];
  const query = Object.fromEntries(new URLSearchParams(location.search));
  if (code) {
    replaceAddress("#/");
    const { valid, team } = await loginState();
    // Otherwise anyone could send a link that makes the user work in the sender's account.
    if (valid && team && !confirm("You are logged in already. Continue as the user of this link instead?")) return;
    await replaceToken(await post("code", { code }));
  } else if (query.state) {
    const { state, verifier, hash = "#/" } = JSON.parse(sessionStorage.getItem("oidc")) ?? {};
    sessionStorage.removeItem("oidc");
    replaceAddress(hash);
    if (query.state !== state) throw new Error("this login was not started in this tab");
    if (query.error) throw new Error(`the issuer has refused the login: ${query.error_description ?? query.error}`);
    await replaceToken(await post("oidc-finish", { code: query.code, verifier }));
  }
}

async function replaceToken(next) {
  const previous = token();
  localStorage.setItem("token", next);
  if (previous) await post("end", { token: previous });
}

export async function startOidcLogin() {
  const { url, state, verifier } = await post("oidc-start");
  sessionStorage.setItem("oidc", JSON.stringify({ state, verifier, hash: location.hash }));
  location.assign(url);
}

export function logOut() {
  replaceToken("").finally(() => location.reload());
}

// Nothing of one login may remain in a tab that continues with another.
addEventListener("storage", ({ key }) => key === "token" && location.reload());
addEventListener("hashchange", () => location.hash.startsWith("#code=") && location.reload());
