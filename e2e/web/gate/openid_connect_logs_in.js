// Login with OpenID Connect to a team's page behind a proxy that terminates TLS.
// $ orlop up --runtime hollow --oidc-issuer-url https://127.0.0.1:8005 --oidc-client-id page --oidc-ca-file tls.crt --oidc-groups-claim groups

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { pipeline } from "node:stream";
import { createServer } from "node:tls";
import { openTab, scenario, shows } from "../browser.js";
import { eventually, orlop, settings, start } from "../cluster.js";
import { Issuer } from "../issuer.js";

const PAGE = "https://127.0.0.1:8003/";
const CLIENT = { id: "page", secret: "s3cret:+/", redirectUri: PAGE, scope: "openid groups offline_access" };

async function startServers() {
  const tls = { cert: readFileSync("tls.crt"), key: readFileSync("tls.key") };
  const issuer = new Issuer(CLIENT);
  await issuer.listen(tls);
  const proxy = createServer(tls, (socket) => pipeline(socket, connect(8004, "127.0.0.1"), socket, () => {}));
  await once(proxy.listen(8003, "127.0.0.1"), "listening");
  writeFileSync("client-secret", `${CLIENT.secret}\n`);
  await start(settings.commands.oidc);
  return issuer;
}

await scenario(async () => {
  await orlop("create configmap for-readers");
  await orlop("create rolebinding readers --clusterrole view --group readers");
  const issuer = await startServers();
  const tab = await openTab(`${PAGE}#/resources/ConfigMap`);
  const logIn = (behavior) => {
    Object.assign(issuer, { claims: {}, redirect: {} }, behavior);
    return tab.role("button", "Log in with OpenID Connect").click();
  };

  await logIn({ redirect: { state: "forged" } });
  await shows(tab.role("alert"), "was not started in this tab");
  await tab.checkAccessibility();
  await logIn({ redirect: { error: "access_denied" } });
  await shows(tab.role("alert"), "access_denied");
  assert.deepEqual(issuer.issued, []);

  // The API server has started before the issuer, and gets its keys with a retry.
  await orlop("config set-credentials ada");
  await eventually(() => orlop(`auth whoami --user ada --token ${issuer.idToken()}`));
  tab.expectedErrors.push(/403.*\/login\/oidc-finish/);
  await logIn({ claims: { nonce: "replayed" } });
  await shows(tab.role("alert"), "belongs to another login");
  await logIn({ claims: { aud: "another-client" } });
  await shows(tab.role("alert"), /unauthorized|not accept/i);
  assert.deepEqual(tab.frames, []);

  await logIn();
  await shows(tab.role("banner"), "#ada");
  assert.equal(tab.page.url(), `${PAGE}#/resources/ConfigMap`);
  await shows(tab.main, "forbidden");

  // Only a refreshed token has the group.
  issuer.claims = { groups: ["readers"] };
  await tab.visit("resources/ConfigMap", "for-readers");
  const inBrowser = JSON.stringify([await tab.page.context().storageState(), tab.frames]);
  for (const token of issuer.issued.flatMap(Object.values)) assert.ok(!inBrowser.includes(token));
});
