// View for a browser without a login.

import { Code, Note } from "/components/basics.js";
import { capitalized } from "/format.js";
import { html, useState } from "/html.js";
import { startOidcLogin } from "/login.js";

export function Login({ login: { team, oidc }, error }) {
  const [failure, setFailure] = useState(error);
  const start = () => startOidcLogin().catch((error) => setFailure(error.message));
  const advice = team
    ? `${oidc ? "Or ask" : "Ask"} an administrator for a one-time link:`
    : "For a new link, press Enter in the terminal where this command is running:";
  return html`
    <main class="login stack">
      <img src="/icon.svg" alt="" width="40" height="40" />
      <h1>Log in to Orlop</h1>
      ${failure && html`<div role="alert"><${Note} health="warning">${capitalized(failure)}.<//></div>`}
      ${oidc && html`<button class="primary" onClick=${start}>Log in with OpenID Connect</button>`}
      <p class="muted">${advice}</p>
      <${Code} text=${team ? `orlop ui link ACCOUNT --url ${location.origin}` : "orlop ui"} />
    </main>
  `;
}
